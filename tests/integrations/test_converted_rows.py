"""A row that the declared type does not allow is converted from its attributes, or refused."""

import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any, Generic, Literal, NamedTuple, Protocol, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.associationproxy import association_proxy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlmodel import Field, Relationship, SQLModel

from fencepost import AsyncClient, Refused
from fencepost._serialization.rows import declared_rows, partial_rows
from fencepost.cache import Codec
from fencepost.cache.protocol import write

pytestmark = pytest.mark.anyio
SECRET = "example-hash"
T = TypeVar("T")


class Model(SQLModel, registry=orm.registry()):
    pass


class TeamBase(Model):
    title: str


class Team(TeamBase, table=True):
    id: int = Field(primary_key=True)
    token: str


class UserBase(Model):
    id: int = Field(primary_key=True)
    name: str


class User(UserBase, table=True):
    password_hash: str
    seen_at: datetime | None = None
    team_id: int = Field(foreign_key="team.id")
    team: Team = Relationship()


class Base(orm.DeclarativeBase):
    pass


class PlainTeam(Base):
    __table__ = Team.__table__.to_metadata(Base.metadata)


class PlainUser(Base):
    __table__ = User.__table__.to_metadata(Base.metadata)
    team = orm.relationship(PlainTeam)


class Public(pydantic.BaseModel):
    id: int
    name: str


class Lenient(pydantic.BaseModel):
    id: int = 0
    name: str = ""


class WithTeam(Public):
    team: TeamBase | None = None


@dataclass
class Record:
    id: int
    name: str


@dataclass
class Problem:
    text: str


@dataclass(frozen=True)
class Page(Generic[T]):
    items: list[T]


ANN = Public(id=1, name="Ann")


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(partial_rows, "_reported_missing", set())
    write._warn_of_refusal.cache_clear()


def populate(connection):
    Model.metadata.create_all(connection)
    connection.execute(sa.insert(Team).values(id=1, title="Red", token=SECRET))
    connection.execute(sa.insert(User).values(id=1, name="Ann", password_hash=SECRET, team_id=1))


@pytest.fixture
def session():
    engine = sa.create_engine("sqlite://")
    with engine.begin() as connection:
        populate(connection)
    with orm.Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture(params=["plain", "plain, expired", "SQLModel", "SQLModel, expired"])
def row(request, session):
    row = session.get(PlainUser if "plain" in request.param else User, 1)
    if "expired" in request.param:
        session.commit()
    return row


def stored(client):
    keys = client.command("KEYS", f"*{client.namespace}*:v")
    return b"".join(client.command("GET", key) for key in keys)


def written(annotation, value, typed=False, **settings):
    """Return what a reader gets under type= or from a function, and whether the secret was stored."""
    base = Codec(annotation if typed else None, **settings)
    codec = base if typed else base.for_function("f", annotation)
    letter, data, _ = codec.prepare(value)
    return codec.decode(letter, data), SECRET.encode() in data


WRITES = {
    "set": lambda cache, key, value: cache.set(key, value),
    "set_many": lambda cache, key, value: cache.set_many({key: value}),
    "write_through": lambda cache, key, value: cache.write_through(key, value, lambda _: None),
    "get": lambda cache, key, value: cache.get(key, lambda: value),
    "get_many": lambda cache, key, value: cache.get_many([key], lambda _: {key: value}),
    "refresh": lambda cache, key, value: cache.refresh(key, lambda: value),
}


@pytest.mark.parametrize("method", WRITES)
def test_each_write_stores_only_the_declared_fields(client, row, method):
    cache = client.cache("users", intent=600, type=list[Public])
    WRITES[method](cache, "all", [row])
    assert cache.get("all", list) == [ANN]
    assert b"Ann" in stored(client)
    assert SECRET.encode() not in stored(client)


@pytest.mark.parametrize("converts", [True, False], ids=["converted", "control"])
def test_own_row_of_a_function_becomes_the_declared_class(client, session, monkeypatch, converts):
    if not converts:
        monkeypatch.setattr(declared_rows.DeclaredRows, "must_convert", lambda *_: False)

    @client.cache("users").cached(complete_key=True)
    def user() -> Public:
        return session.get(PlainUser, 1)

    assert type(user()) is type(user()) is (Public if converts else PlainUser)
    assert (SECRET.encode() in stored(client)) != converts


@pytest.mark.parametrize("method", ["set", "get"])
@pytest.mark.parametrize("declared", [None, object, dict])
def test_table_row_that_nothing_declares_is_refused(client, row, method, declared):
    with pytest.raises(Refused, match=f"pass type={type(row).__name__} to the cache"):
        WRITES[method](client.cache("users", type=declared), "1", row)
    assert stored(client) == b""
    cache = client.cache("users", type=type(row))
    WRITES[method](cache, "1", row)
    assert cache.get("1", list).name == "Ann"


def test_write_behind_saves_what_the_cache_declares(client, session):
    saved = []
    writer = client.cache("users", shards=1, type=Public).behind(
        lambda batch: saved.extend(entry.value for entry in batch), gate=None
    )
    writer.set("1", session.get(User, 1))
    assert SECRET.encode() not in stored(client)
    writer.drain()
    assert saved == [ANN]


def test_written_value_stands_in_only_if_the_annotation_names_its_classes(session):
    def fits(annotation, value, declared=None):
        return Codec(declared).for_function("f", annotation, writes=True).may_stand_in(value)

    row, child = session.get(User, 1), WithTeam(id=1, name="Ann")
    assert fits(Public, ANN)
    assert fits(list[Public], [ANN])
    assert fits(User | None, row)
    assert fits(Public, ANN.model_dump())
    assert fits(Public | Problem, ANN)
    assert fits(object, {"price": Decimal(1)})
    assert fits(object, ANN, declared=Public)
    for annotation in (Public, UserBase, object, dict, Public | Problem):
        assert not fits(annotation, row)
        assert not fits(annotation, child)
    assert not fits(Public, row, declared=Public)
    assert not fits(Page[Public], Page([child]))
    assert not fits(Public, {"id": 1})
    assert not fits(Public | Problem, ANN.model_dump())


class AsStruct(msgspec.Struct, rename="upper", frozen=True):
    id: int
    name: str


class AsDict(TypedDict):
    id: int
    name: str


class AsTuple(NamedTuple):
    id: int
    name: str


class Strict(Public, extra="forbid"):
    pass


class Aliased(Model):
    id: int
    name: str = Field(alias="userName")


@pytest.mark.parametrize("typed", [False, True])
def test_row_becomes_each_kind_of_class(session, row, typed):
    for cls in (Public, Lenient, Strict, Record, AsStruct, AsDict, AsTuple):
        assert written(cls | None, row, typed) == (cls(id=1, name="Ann"), False)
        session.expire_all()
    assert written(Aliased, row, typed) == (Aliased(id=1, userName="Ann"), False)


@dataclass(frozen=True)
class Users(Page[Public]):
    pass


class Listing(pydantic.BaseModel, Generic[T]):
    items: list[T]


class Envelope(msgspec.Struct, frozen=True):
    user: Public


SHAPES = {
    "sequence": (Sequence[Public], lambda user: [user]),
    "tuple": (tuple[Public, ...], lambda user: (user, user)),
    "dict": (dict[str, list[Public]], lambda user: {"all": [user]}),
    "generic": (Page[Public], lambda user: Page([user])),
    "subclass of a generic": (Users, lambda user: Users([user])),
    "struct": (Envelope, Envelope),
}


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_row_inside_a_value_is_converted_in_a_copy(row, shape, typed):
    annotation, wrap = SHAPES[shape]
    value = wrap(row)
    assert written(annotation, value, typed) == (wrap(ANN), False)
    assert value == wrap(row)


def test_row_is_converted_beside_a_part_that_needs_the_exact_format(row):
    for cls in (Public, UserBase):
        expected = cls(id=1, name="Ann"), Decimal(1)
        assert written(tuple[cls, Any], (row, Decimal(1)), typed=True) == (expected, False)


def test_row_takes_the_declared_type_of_its_place(row):
    assert written(Listing[Public], Listing(items=[row])) == (Listing[Public](items=[ANN]), False)
    assert written(Page[Public], {"items": [row]}) == (Page([ANN]), False)


def test_union_takes_the_first_class_that_fits(row):
    assert written(Problem | Record, row) == (Record(1, "Ann"), False)
    assert written(Problem | Record, Problem("none")) == (Problem("none"), False)


@pytest.mark.parametrize("typed", [False, True])
def test_related_row_is_narrowed(row, typed):
    class Player(Public):
        team: TeamBase

    @dataclass
    class Member:
        team: TeamBase

    team = TeamBase(title="Red")
    assert written(Player, row, typed) == (Player(id=1, name="Ann", team=team), False)
    assert written(Member, row, typed) == (Member(team), False)


def test_subclass_stays_whole_under_an_annotation_and_type_narrows_it(session):
    for _ in range(2):
        row = session.get(User, 1)
        session.commit()
        assert written(UserBase, row, typed=True) == (UserBase(id=1, name="Ann"), False)
        whole, has_secret = written(UserBase, row)
        assert (type(whole), has_secret) == (User, True)


class HasId(Protocol):
    id: int


@pytest.mark.parametrize("annotation", [PlainUser, Base, HasId, object, Public | PlainUser])
def test_allowed_row_stays_whole(session, annotation):
    assert type(written(annotation, session.get(PlainUser, 1))[0]) is PlainUser


@pytest.mark.parametrize("typed", [False, True])
def test_row_is_converted_before_it_is_pickled(row, typed):
    assert written(list[Public], [row], typed, format="pickle", secret="s" * 16) == ([ANN], False)


def test_commit_after_the_edit_of_a_pickled_row_raises(session, row):
    copy, _ = written(type(row), row, format="pickle", secret="s" * 16)
    copy.name = "Anna"
    with pytest.raises(Refused, match=r"change to \w*User\.name"):
        session.commit()


def test_only_a_value_that_had_rows_is_searched_for_the_state_of_its_request(row):
    codec = Codec().for_function("f", Public)
    assert not codec.may_hold_rows(*codec.encode(ANN))
    assert codec.may_hold_rows(*codec.encode(row))


def test_rows_of_queries_are_converted_only_to_a_class(session):
    query = sa.select(PlainUser.__table__)
    cursor = session.connection().connection.cursor()
    cursor.row_factory = sqlite3.Row
    rows = [session.execute(query).one(), session.execute(query).mappings().one()]
    for row in (*rows, cursor.execute("SELECT * FROM user").fetchone()):
        assert written(Strict, row) == (Strict(id=1, name="Ann"), False)
        assert written(Record, row, typed=True) == (Record(1, "Ann"), False)
    assert written(tuple, rows[0]) == (rows[0], True)
    unlabelled = session.execute(sa.select(sa.func.count(), sa.literal("Ann"))).one()
    assert written(AsTuple, unlabelled)[0] == (1, "Ann")
    assert written(Record | Literal["gone"], rows[0]) == (Record(1, "Ann"), False)
    counted = session.execute(sa.select(PlainUser, sa.literal(3))).one()
    assert written(tuple[Public, int], counted) == ((ANN, 3), False)


class Masked(Model, table=True):
    id: int = Field(primary_key=True)
    name: str
    team_id: int = Field(foreign_key="team.id")
    team: Team = Relationship()

    @pydantic.field_serializer("name")
    def mask(self, name):
        return name[0]


class Card(Model, table=True):
    id: int = Field(primary_key=True)
    name: str
    number: str
    team_id: int = Field(foreign_key="team.id")
    team: Team = Relationship()

    @pydantic.model_serializer(mode="wrap")
    def shorten(self, dump):
        columns = dump(self)
        return columns | {"number": columns["number"][-4:]}


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("model", [Masked, Card])
def test_row_that_masks_a_declared_field_is_refused(model, typed, monkeypatch):
    with pytest.raises(Refused, match="has a serializer that masks"):
        written(Public, model(id=1, name="Ann"), typed)
    monkeypatch.setattr(declared_rows, "_masked_fields", lambda _: set())
    assert written(Public, model(id=1, name="Ann"), typed)[0] == ANN


@pytest.mark.parametrize("typed", [False, True])
def test_declared_relationship_is_loaded(row, typed):
    assert written(WithTeam, row, typed)[0].team == TeamBase(title="Red")


class Picky(Public):
    @pydantic.model_validator(mode="before")
    @classmethod
    def reject(cls, data):
        raise RuntimeError(SECRET)


@dataclass
class Unrelated:
    tags: list[str] = field(default_factory=list)


@pytest.mark.parametrize("annotation", [Problem, Unrelated, Picky, list[Public]])
def test_row_that_does_not_fit_is_refused_without_its_columns(session, annotation):
    with pytest.raises(Refused, match="a PlainUser row cannot be converted") as caught:
        written(annotation, session.get(PlainUser, 1))
    assert SECRET not in str(caught.value)
    assert caught.value.__context__ is None


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize("annotation", [Public, Lenient])
def test_expired_row_without_a_session_is_refused(session, annotation, typed):
    row = session.get(User, 1)
    session.commit()
    session.close()
    with pytest.raises(Refused, match=r"a User row cannot be converted.*before its session ends"):
        written(annotation, row, typed)


@pytest.mark.parametrize("model", [PlainUser, User])
def test_changed_foreign_key_needs_a_refresh_of_its_relationship(session, model):
    class Player(Public):
        team: TeamBase

    session.add(Team(id=2, title="Blue", token=SECRET))
    row = session.get(model, 1, options=[orm.joinedload(model.team)])
    row.team_id = 2
    session.flush()
    assert written(Player, row)[0].team.title == "Red"
    session.refresh(row, ["team"])
    assert written(Player, row)[0].team.title == "Blue"


@pytest.mark.parametrize("typed", [False, True])
def test_loaded_relationship_leaves_a_page_in_its_declared_class(session, typed):
    class Titled(Public):
        team: str = ""

        @pydantic.field_validator("team", mode="before")
        @classmethod
        def title(cls, team):
            return team and f"Team {team.id}"

    row = session.get(User, 1, options=[orm.joinedload(User.team)])
    assert type(written(Listing[Titled], {"items": [row]}, typed)[0]) is Listing[Titled]


class Friend(Base):
    __tablename__ = "friend"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    secret: orm.Mapped[str] = orm.mapped_column(default=SECRET)
    owner_id: orm.Mapped[int | None] = orm.mapped_column(sa.ForeignKey("friend.id"))
    friends: orm.Mapped[list["Friend"]] = orm.relationship()
    friend_ids = association_proxy("friends", "id")


class Circle(pydantic.BaseModel):
    id: int
    friends: list["Circle"] = []


def test_tree_is_converted_and_a_cycle_is_refused():
    row = Friend(id=1, friends=[Friend(id=2), Friend(id=3)])
    assert written(Circle, row)[0] == Circle(id=1, friends=[Circle(id=2), Circle(id=3)])
    row.friends[0].friends.append(row)
    with pytest.raises(Refused, match="cannot be converted"):
        written(Circle, row)


@dataclass
class Ids:
    friend_ids: list[int]


def test_association_proxy_does_not_bring_its_row():
    row = Friend(id=1, secret=SECRET, friends=[Friend(id=2)])
    assert written(Ids, row) == (Ids([2]), False)


@pytest.mark.parametrize("model", [User, PlainUser])
async def test_async_session_is_left_alone_and_the_advice_works(
    server_url, namespace, sqlite_url, caplog, model
):
    engine = create_async_engine(sa.make_url(sqlite_url).set(drivername="sqlite+aiosqlite"))
    async with engine.begin() as connection:
        await connection.run_sync(populate)
    async with (
        AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client,
        AsyncSession(engine) as session,
    ):
        cache = client.cache("users", intent=600, type=Lenient)
        row = await session.get(model, 1)
        await cache.set("1", row)
        checkouts = []
        sa.event.listen(engine.sync_engine, "checkout", lambda *_: checkouts.append(1))
        result = await cache.write_through("1", row, lambda _: session.commit())
        assert (result.reason, await cache.peek("1")) == ("refused", None)
        assert "session.refresh(row, ['id', 'name'])" in caplog.text
        with pytest.raises(Refused, match=r"session\.refresh\(row, \['id', 'name'\]\)"):
            await cache.set("1", row)
        assert (session.in_transaction(), checkouts) == (False, [])
        await session.refresh(row, ["id", "name"])
        await cache.set("1", row)
        assert await cache.get("1", list) == Lenient(id=1, name="Ann")
        with pytest.raises(Refused, match=r"session\.refresh\(row, \['team'\]\)"):
            written(WithTeam, row)
        await session.refresh(row, ["team"])
        assert written(WithTeam, row)[0].team.title == "Red"
    await engine.dispose()


def test_conversion_leaves_the_session_as_it_was(session):
    for model in (PlainUser, User):
        row = session.get(model, 1)
        session.commit()
        assert written(WithTeam, row)[0].team.title == "Red"
        assert session.autoflush
        assert not session.dispatch.do_orm_execute


@pytest.mark.parametrize("value", ["row", "dict"])
def test_write_through_logs_a_validators_error_and_removes_the_entry(
    client, session, caplog, value
):
    cache = client.cache("users", type=Picky, intent=600)
    client.cache("users").set(1, "old")
    value = session.get(PlainUser, 1) if value == "row" else {"id": 1}
    for _ in range(2):
        result = cache.write_through(1, value, lambda _: "saved")
    assert (result.saved, result.reason) == ("saved", "refused")
    assert client.cache("users").peek(1) is None
    assert caplog.text.count("RuntimeError") == 1
    assert SECRET not in caplog.text


def test_write_through_does_not_hide_a_time_limit_during_its_last_call(client, monkeypatch):
    class SoftTimeLimit(Exception):
        pass

    async def interrupted(*_):
        raise SoftTimeLimit

    monkeypatch.setattr(write._SourceWrite, "end_with_value", interrupted)
    with pytest.raises(SoftTimeLimit):
        client.cache("users").write_through(1, "Ann", lambda _: None)


def test_failed_query_does_not_hide_that_the_value_was_saved(client, session):
    cache = client.cache("users", type=WithTeam, intent=600)
    session.execute(sa.text("DROP TABLE team"))
    row = session.get(PlainUser, 1)

    def save(end):
        row.name += "a"
        end()

    assert cache.write_through(1, row, lambda _: save(session.commit)).reason == "refused"
    assert cache.write_through(1, row, lambda _: save(session.flush)).reason == "uncommitted"


def test_value_without_rows_is_not_searched(monkeypatch):
    monkeypatch.setattr(declared_rows, "parts_of", None)
    prices = [{"id": 1, "name": "Ann", "price": Decimal(1)}]
    assert written(list[Public], prices, typed=True)[0] == [ANN]
    for typed in (False, True):
        assert written(tuple[Record, Any], (Record(1, ""), Decimal(1)), typed)[0][1] == Decimal(1)


@pytest.mark.parametrize(
    "alias", ["name", pydantic.AliasPath("name"), pydantic.AliasChoices("nick", "name")]
)
def test_alias_does_not_bypass_a_serializer(session, alias):
    class Renamed(pydantic.BaseModel, populate_by_name=True):
        label: str = pydantic.Field(validation_alias=alias)
        team: TeamBase | None = None

    with pytest.raises(Refused, match="masks name"):
        written(Renamed, Masked(id=1, name="Ann"))


def test_loaded_relationship_runs_no_validator_twice(session):
    class Cents(WithTeam):
        @pydantic.field_validator("id")
        @classmethod
        def multiply(cls, value):
            return value * 100

    row = session.get(User, 1, options=[orm.joinedload(User.team)])
    assert written(Cents, row)[0].id == 100


def test_subclass_in_a_tuple_with_a_union_keeps_its_class():
    @dataclass
    class Special(Record):
        pass

    value = [Special(1, "Ann")], 1
    assert written(tuple[list[Record | Problem], int], value)[0] == value


def test_refusal_quotes_no_key_of_a_column():
    class Shares(pydantic.BaseModel):
        name: dict[str, str]

    with pytest.raises(Refused, match=r"\(name: string_type\)"):
        written(Shares, PlainUser(name={SECRET: 1}))


def test_rows_that_a_field_declares_as_sequences_stay_rows(session):
    @dataclass
    class Report:
        rows: Sequence[Sequence[Any]]

    rows = session.execute(sa.select(PlainUser.id)).all()
    result, _ = written(Report, Report(rows))
    assert [row.id for row in result.rows] == [row.id for row in rows] != []
