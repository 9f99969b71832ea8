"""A function whose return annotation cannot be resolved gives its callers what it returns itself."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from fencepost import Refused

if TYPE_CHECKING:
    from models import Member


class Base(orm.DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    password_hash: orm.Mapped[str]


type Alias = Member


def by_name() -> Member: ...
def by_alias() -> Alias: ...


@pytest.fixture
def session():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine, expire_on_commit=False) as session:
        session.add(User(id=1, password_hash="example-hash"))
        session.commit()
        yield session
    engine.dispose()


@pytest.fixture(params=[by_name, by_alias])
def cached(request, client):
    """Cache a function that returns a value. Return it with its cache and the list of its calls."""

    def cached(value):
        cache, calls = client.cache("c"), []

        def load():
            calls.append(1)
            return value

        load.__annotate__ = request.param.__annotate__
        return cache, cache.cached("user", complete_key=True)(load), calls

    return cached


def test_row_that_the_function_returns_is_cached(cached, session):
    _, user, calls = cached(session.get(User, 1))
    assert [(type(user()), user().id), len(calls)] == [(User, 1), 1]


def test_row_that_other_code_writes_reaches_no_caller(cached, session):
    cache, profile, _ = cached({"id": 1})
    cache.write_through(profile.key(), session.get(User, 1), lambda _: session.commit())
    assert profile() == {"id": 1}


def test_refusal_of_a_row_names_the_missing_import(client, session):
    @dataclass
    class Public:
        id: int
        friend: Member | None = None

    @client.cache("c").cached("profile", complete_key=True)
    def profile() -> Public:
        return session.get(User, 1)

    with pytest.raises(Refused, match=r"Member is not defined at run time.*TYPE_CHECKING"):
        profile()
