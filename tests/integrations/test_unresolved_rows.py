"""A row is not cached whole if a name that cannot be resolved could stand for a public schema."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypedDict

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from fencepost import Refused
from fencepost.cache import Codec

if TYPE_CHECKING:
    from collections import abc
    from collections.abc import Sequence
    from decimal import Decimal

    from schemas import Hidden

SECRET = "example-hash"
PICKLE = {"format": "pickle", "secret": "s" * 16}


class Base(orm.DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    password_hash: orm.Mapped[str]


@dataclass
class Public:
    id: int


@dataclass
class Account:
    id: int
    balance: Decimal | None = None


class AccountTuple(NamedTuple):
    id: int
    balance: Decimal | None = None


class AccountDict(TypedDict, total=False):
    id: int
    balance: Decimal


@dataclass
class Owned:
    owner: User
    balance: Decimal | None = None


type PublicUsers = Sequence[Public]
type Users = Sequence[User]


@pytest.fixture
def session():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.add(User(id=1, password_hash=SECRET))
        session.commit()
        yield session
    engine.dispose()


def stored(client):
    keys = client.command("KEYS", f"*{client.namespace}*:v")
    return b"".join(client.command("GET", key) for key in keys)


def hidden_schema() -> list[Hidden]: ...
def hidden_container() -> Sequence[Public]: ...
def quoted() -> "Sequence[Public]": ...
def alias() -> PublicUsers: ...
def dataclass_field() -> list[Account]: ...
def tuple_field() -> list[AccountTuple]: ...
def dict_field() -> list[AccountDict]: ...


def returning(value, annotated):
    """Return a function with the annotation of another, and the list of its calls."""
    calls = []

    def load():
        calls.append(1)
        return value

    load.__annotate__ = annotated.__annotate__
    return load, calls


@pytest.mark.parametrize("settings", [{}, PICKLE], ids=["msgpack", "pickle"])
@pytest.mark.parametrize("selected", [User, User.__table__], ids=["mapped", "result"])
@pytest.mark.parametrize(
    "annotated",
    [hidden_schema, hidden_container, quoted, alias, dataclass_field, tuple_field, dict_field],
)
def test_row_that_the_annotation_does_not_name_is_returned_uncached(
    client, session, caplog, annotated, selected, settings
):
    result = session.execute(sa.select(selected))
    rows = (result.scalars() if selected is User else result).all()
    load, calls = returning(rows, annotated)
    users = client.cache("c", codec=Codec(**settings)).cached("users")(load)
    assert users() == users() == rows
    assert len(calls) == 2
    assert SECRET.encode() not in stored(client)
    assert "import it at run time" in caplog.text


def named() -> Sequence[User]: ...
def named_after_a_module() -> abc.Sequence[User] | None: ...
def named_and_quoted() -> "Sequence[User]": ...
def named_in_alias() -> Users: ...
def named_in_field() -> Owned: ...


@pytest.mark.parametrize(
    "annotated", [named, named_after_a_module, named_and_quoted, named_in_alias, named_in_field]
)
def test_row_that_the_rest_of_the_annotation_names_is_cached(client, session, annotated):
    row = session.get(User, 1)
    load, calls = returning(Owned(row) if annotated is named_in_field else [row], annotated)
    users = client.cache("c").cached("users")(load)
    users()
    users()
    assert len(calls) == 1
    assert SECRET.encode() in stored(client)


def test_type_of_the_cache_still_converts_the_row(client, session):
    load, _ = returning([session.get(User, 1)], hidden_schema)
    assert client.cache("c", type=list[Public]).cached("users")(load)() == [Public(1)]


def test_row_is_not_pickled_whole_under_a_type_with_an_unresolved_field(client, session):
    cache = client.cache("c", codec=Codec(AccountTuple, **PICKLE))
    with pytest.raises(Refused, match="User row"):
        cache.set("user", session.get(User, 1))
