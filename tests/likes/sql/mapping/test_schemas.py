"""Like stores on the kinds of table that applications have, and the tables that are rejected."""

from __future__ import annotations

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import (
    CHAR,
    Column,
    Computed,
    Connection,
    DateTime,
    Engine,
    Enum,
    FetchedValue,
    ForeignKey,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    TypeDecorator,
    UniqueConstraint,
    Uuid,
    create_engine,
    event,
    func,
    insert,
    make_url,
    select,
    text,
    update,
)
from sqlalchemy.dialects import mssql, postgresql
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.pool import StaticPool

from fencepost import AsyncClient, Client
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.likes import AsyncSqlLikes, LikeOptions, LikeStatus, SqlLikes
from fencepost.likes.sql.mapping.ids import IdColumn
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.store import Like, ShardId
from fencepost.sql import dialects
from fencepost.sql.transactions import autocommit_async

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from fencepost.likes import Likes, Page

VARCHAR = String(64)


class Application:
    """Posts and who likes them, in a database of its own.

    Args:
        engine: The database.
        item: The type of a post's id.
        user: The type of a user's id.
        *more: Further columns and indexes of the likes table.
    """

    def __init__(
        self, engine: Engine, item: Any = Integer, user: Any = VARCHAR, *more: Any
    ) -> None:
        self.engine = engine
        tables = MetaData()
        self.posts = Table(
            "posts",
            tables,
            Column("id", item, primary_key=True),
            Column("like_count", Integer, nullable=False, server_default="0"),
        )
        self.like_rows = Table(
            "hearts",
            tables,
            Column("post_id", ForeignKey(self.posts.c.id), primary_key=True),
            Column("user_id", user, primary_key=True),
            Column("liked_at", DateTime(timezone=True)),
            *more,
        )
        tables.create_all(engine)

    def tables(self) -> dict[str, Any]:
        c = self.posts.c
        return {
            "item": c.id,
            "count": c.like_count,
            "likes": self.like_rows,
            "like_item": "post_id",
        }

    def store(self) -> SqlLikes:
        store = SqlLikes(self.engine, **self.tables())
        store.create_tables()
        return store

    def write(self, *posts: Any) -> None:
        with self.engine.begin() as connection:
            connection.execute(insert(self.posts), [{"id": value} for value in posts])

    def rows(self) -> int:
        with self.engine.connect() as connection:
            return connection.execute(select(func.count()).select_from(self.like_rows)).scalar_one()


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = create_engine(database_url)
    yield engine
    engine.dispose()


def likes_of(client: Client, store: SqlLikes) -> Likes:
    return client.likes("posts", store=store, options=LikeOptions(shards=2))


def read_all(page: Callable[[str | None], Page[Any]]) -> set[Any]:
    found, after = [], None
    while True:
        result = page(after)
        found += result.items
        if result.after is None:
            assert len(found) == len(set(found)), "each once"
            return set(found)
        after = result.after


def check_all_operations(likes: Likes, items: Sequence[Any], users: Sequence[Any]) -> None:
    """Run every like operation and check the results in the cache and in SQL."""
    for item in items:
        for user in users:
            likes.like(item, user)
    assert likes.drain() == 0
    likes.unlike(items[0], users[0], durability="committed")
    assert likes.dead_letters() == []
    for item in items:
        likes.invalidate(item)
    assert likes.status(items[0], users[0]).liked is False
    assert likes.status(items[0], users[1]) == LikeStatus(True, len(users) - 1)
    assert likes.status_many(items, users[0])[items[1]] == LikeStatus(True, len(users))
    assert read_all(lambda after: likes.likers(items[1], 1, after)) == {*users}
    assert read_all(lambda after: likes.liked_by(users[0], 1, after)) == {*items[1:]}
    assert likes.audit().differences == ()
    assert likes.forget_user(users[1]) == len(items)
    likes.delete_item(items[1])
    assert likes.audit().differences == ()


# -- ids


class Guid(TypeDecorator[uuid.UUID]):
    """A portable UUID type from before SQLAlchemy 2: native on PostgreSQL, otherwise CHAR(32)."""

    impl = CHAR
    cache_ok = True

    def load_dialect_impl(self, dialect: Any) -> Any:
        kind = postgresql.UUID() if dialect.name == "postgresql" else CHAR(32)
        return dialect.type_descriptor(kind)

    def process_bind_param(self, value: uuid.UUID | None, dialect: Any) -> Any:
        return value if value is None or dialect.name == "postgresql" else value.hex

    def process_result_value(self, value: Any, dialect: Any) -> uuid.UUID | None:
        return value if value is None or isinstance(value, uuid.UUID) else uuid.UUID(value)


@pytest.mark.parametrize(
    ("kind", "id_type"),
    [(Uuid(), uuid.UUID), (Uuid(as_uuid=False), str), (Guid(), uuid.UUID)],
    ids=["objects", "text", "custom type"],
)
def test_ids_may_be_uuids(client: Client, engine: Engine, kind: Any, id_type: Any) -> None:
    app = Application(engine, kind, kind)
    items, users = ([id_type(str(uuid.uuid4())) for _ in range(number)] for number in (2, 3))
    app.write(*items)
    check_all_operations(likes_of(client, app.store()), items, users)
    assert app.rows() == 1


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("as_text", ["item", "user"])
def test_postgres_may_store_uuids_as_text(client: Client, engine: Engine, as_text: str) -> None:
    app = Application(engine, **{"item": Uuid, "user": Uuid, as_text: Uuid(native_uuid=False)})
    ids = [uuid.uuid4() for _ in range(3)]
    app.write(*ids[:2])
    check_all_operations(likes_of(client, app.store()), ids[:2], ids)
    assert app.rows() == 1


class Prefixed(TypeDecorator[str]):
    """An id type whose stored form differs from its Python form."""

    impl = VARCHAR
    python_type = str
    cache_ok = True

    def process_bind_param(self, value, dialect):
        return f"id:{value}"

    def process_result_value(self, value, dialect):
        return value.removeprefix("id:")


def test_custom_id_type_converts_every_id(client: Client, engine: Engine) -> None:
    app = Application(engine, Prefixed(), Prefixed())
    app.write("a", "b")
    check_all_operations(likes_of(client, app.store()), ["a", "b"], ["ann", "bob", "cy"])
    with engine.connect() as connection:
        stored = connection.exec_driver_sql("SELECT post_id, user_id FROM hearts").all()
    assert stored == [("id:a", "id:cy")]


def test_a_uuid_is_one_user_however_it_is_written(client: Client, engine: Engine) -> None:
    app = Application(engine, Integer, Uuid(as_uuid=False))
    app.write(1)
    likes = likes_of(client, app.store())
    user = uuid.uuid4()
    for written in (str(user), str(user).upper(), user.hex, user):
        assert likes.like(1, written).count == 1
    with pytest.raises(Refused, match="UUID"):
        likes.like(1, "ann")


def test_id_that_a_char_column_would_pad_is_rejected(postgres_url: str) -> None:
    """CHAR pads 'ann' with spaces, which would be a different user."""
    engine = create_engine(postgres_url)
    store = Application(engine, Integer, CHAR(8)).store()
    assert store.user_id(store.user_key("annabell")) == "annabell"
    with pytest.raises(Refused, match="make it VARCHAR"):
        store.user_key("ann")
    engine.dispose()


# -- drivers


def test_psycopg2_row_errors_are_dead_lettered(client: Client, postgres_url: str) -> None:
    """psycopg2 exposes the SQLSTATE under a different attribute than psycopg."""
    engine = create_engine(make_url(postgres_url).set(drivername="postgresql+psycopg2"))
    app = Application(engine)
    app.write(1, 2)
    likes = likes_of(client, app.store())
    with engine.begin() as connection:
        connection.execute(
            text(
                "CREATE FUNCTION object() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "
                "IF NEW.user_id = 'banned' THEN RAISE EXCEPTION 'no likes of yours'; END IF; "
                "RETURN NEW; END $$"
            )
        )
        connection.execute(
            text("CREATE TRIGGER t BEFORE INSERT ON hearts FOR EACH ROW EXECUTE FUNCTION object()")
        )
    likes.like(1, "banned")
    likes.like(1, "ann")
    assert likes.drain() == 0
    assert [value.user for value in likes.dead_letters()] == ["banned"]
    likes.forget_user("banned")
    check_all_operations(likes, [1, 2], ["ann", "bob", "cyd"])
    engine.dispose()


# -- construction


def test_concurrent_create_tables_calls_all_succeed(engine: Engine) -> None:
    app = Application(engine)
    barrier = threading.Barrier(8)

    def start(_: int) -> None:
        process_engine = create_engine(engine.url)
        try:
            process_engine.connect().close()
            barrier.wait()
            SqlLikes(process_engine, **app.tables()).create_tables()
        finally:
            process_engine.dispose()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(start, range(8)))


def test_unsupported_database_is_rejected_on_construction() -> None:
    tables = Application(create_engine("sqlite://")).tables()
    with pytest.raises(Refused, match="mssql"):
        LikeTables(mssql.dialect(), **tables)


async def test_an_engine_of_the_other_kind_is_refused(tmp_path: Path) -> None:
    tables = Application(create_engine(f"sqlite:///{tmp_path}/app.db")).tables()
    asynchronous = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/app.db")
    mismatched: Any = asynchronous
    for value in (mismatched, create_engine(asynchronous.url)):
        with pytest.raises(Refused, match="use AsyncSqlLikes"):
            SqlLikes(value, **tables)
    mismatched = create_engine(f"sqlite:///{tmp_path}/app.db")
    with pytest.raises(Refused, match="use SqlLikes"):
        AsyncSqlLikes(mismatched, **tables)
    async with asynchronous.connect() as connection:
        for store, value in ((AsyncSqlLikes, connection), (SqlLikes, connection.sync_connection)):
            with pytest.raises(Refused, match=r"got \w*Connection.* pass the engine.* must commit"):
                store(value, **tables)

    class Proxy:
        def __getattr__(self, name: str) -> Any:
            return getattr(asynchronous, name)

    await AsyncSqlLikes(Proxy(), **tables).create_tables()
    await asynchronous.dispose()


def test_required_column_without_default_is_rejected(engine: Engine) -> None:
    tenant = Column("tenant", Integer, nullable=False)
    with pytest.raises(Refused, match=r"hearts\.tenant"):
        Application(engine, Integer, VARCHAR, tenant).store()


def test_other_columns_get_their_defaults(client: Client, engine: Engine) -> None:
    def both(context: Any) -> str:
        row = context.get_current_parameters()
        return f"{row['post_id']} {row['user_id']}"

    app = Application(
        engine,
        Integer,
        VARCHAR,
        Column("both", VARCHAR, nullable=False, default=both),
        Column("state", Enum("new", "seen", name="state"), nullable=False, server_default="new"),
        Column("shouted", VARCHAR, Computed("upper(user_id)", persisted=True)),
        Column("tenant", Integer, FetchedValue(), nullable=True),
    )
    app.write(1, 2)
    likes = likes_of(client, app.store())
    check_all_operations(likes, [1, 2], ["ann", "bob", "cyd"])
    with engine.connect() as connection:
        rows = connection.execute(select(app.like_rows.c["both", "state", "shouted"])).all()
    assert rows == [("1 cyd", "new", "CYD")]


class Base(DeclarativeBase): ...


class Content(Base):
    __tablename__ = "content"
    id: Mapped[int] = mapped_column(primary_key=True)
    like_count: Mapped[int] = mapped_column(default=0)


class Film(Content):
    __tablename__ = "films"
    id: Mapped[int] = mapped_column(ForeignKey("content.id"), primary_key=True)


class LikeRow(Base):
    """Has a surrogate key, and attributes whose names differ from their columns."""

    __tablename__ = "hearts"
    id: Mapped[int] = mapped_column(primary_key=True)
    on: Mapped[int] = mapped_column("content_id", ForeignKey("content.id"))
    by: Mapped[str] = mapped_column("who", VARCHAR)
    at: Mapped[datetime] = mapped_column("since", DateTime(timezone=True))
    seen: Mapped[date | None]
    __table_args__ = (UniqueConstraint("content_id", "who"),)


def test_orm_attributes_are_accepted_as_columns(client: Client, engine: Engine) -> None:
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all([Film(id=1), Film(id=2)])
        session.commit()
    tables = {
        "likes": LikeRow,
        "like_item": LikeRow.on,
        "like_user": LikeRow.by,
        "liked_at": LikeRow.at,
    }
    with pytest.raises(
        Refused, match=r"columns of one table, got films\.id and content\.like_count"
    ):
        SqlLikes(engine, item=Film.id, count=Film.like_count, **tables)
    with pytest.raises(Refused, match="liked_at"):
        SqlLikes(
            engine,
            item=Content.id,
            count=Content.like_count,
            **{**tables, "liked_at": LikeRow.seen},
        )
    store = SqlLikes(engine, item=Content.id, count=Content.like_count, **tables)
    store.create_tables()
    likes = likes_of(client, store)
    users = ["ann", "bob", "cyd"]
    for item in (1, 2):
        for user in users:
            likes.like(item, user)
    assert likes.drain() == 0
    assert likes.audit().differences == ()
    assert read_all(lambda after: likes.likers(1, 1, after)) == {*users}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("ALTER TABLE hearts DROP CONSTRAINT hearts_pkey", "no unique or exclusion constraint"),
        ("ALTER TABLE hearts ALTER user_id TYPE uuid USING NULL", "of type uuid"),
    ],
    ids=["no unique pair", "another type"],
)
def test_unusable_tables_are_refused_before_the_first_like(
    client: Client, postgres_url: str, change: str, message: str
) -> None:
    engine = create_engine(postgres_url)
    app = Application(engine)
    app.write(1)
    store = app.store()
    with engine.begin() as connection:
        connection.execute(text(change))
    likes = likes_of(client, store)
    for call in (likes.check, lambda: likes.like(1, "ann")):
        with pytest.raises(Refused, match=message):
            call()
    assert likes.backlog().items == 0
    engine.dispose()


class Moment(TypeDecorator[datetime]):
    """A UTC timestamp type that rejects naive datetimes."""

    impl = DateTime
    cache_ok = True

    def process_bind_param(self, value: datetime | None, dialect: Any) -> datetime | None:
        if value is None:
            return None
        if value.tzinfo is None:
            raise TypeError("tzinfo is required")
        return value.astimezone(UTC).replace(tzinfo=None)

    def process_result_value(self, value: Any, dialect: Any) -> datetime | None:
        return value if value is None else value.replace(tzinfo=UTC)


def test_timestamp_may_be_a_type_decorator(client: Client, engine: Engine) -> None:
    app = Application(engine, Integer, VARCHAR, Column("since", Moment, nullable=False))
    app.write(1, 2)
    store = SqlLikes(engine, **{**app.tables(), "liked_at": "since"})
    store.create_tables()
    check_all_operations(likes_of(client, store), [1, 2], ["ann", "bob", "cyd"])


@pytest.mark.parametrize("kind", [postgresql.CITEXT(), String(collation="NOCASE")], ids=repr)
def test_case_insensitive_id_types_are_rejected(kind: Any) -> None:
    with pytest.raises(Refused, match="case-insensitive"):
        IdColumn(Column("name", kind), create_engine("sqlite://").dialect, "a user")


def test_row_level_security_rejects_only_one_like(client: Client, postgres_url: str) -> None:
    engine = create_engine(postgres_url)
    app = Application(engine)
    app.write(1)
    app.store()
    with engine.begin() as connection:
        for line in (
            "GRANT ALL ON ALL TABLES IN SCHEMA public TO pg_monitor",
            "ALTER TABLE hearts ENABLE ROW LEVEL SECURITY",
            "CREATE POLICY p ON hearts USING (true) WITH CHECK (user_id <> 'banned')",
        ):
            connection.execute(text(line))
    bound = create_engine(postgres_url, connect_args={"options": "-c role=pg_monitor"})
    likes = likes_of(client, SqlLikes(bound, **app.tables()))
    likes.like(1, "banned")
    likes.like(1, "ann")
    assert likes.drain() == 0
    assert [value.user for value in likes.dead_letters()] == ["banned"]
    assert likes.status(1, "ann") == LikeStatus(True, 1)
    bound.dispose()
    engine.dispose()


def test_a_like_in_the_middle_of_the_applications_own_transaction(
    client: Client, tmp_path: Path
) -> None:
    """A like must not need SQLite's write lock, because the application may be holding it."""
    engine = create_engine(f"sqlite:///{tmp_path}/app.db", connect_args={"timeout": 0})
    app = Application(engine)
    app.write(1)
    likes_of(client, app.store()).status(1)
    likes = likes_of(client, app.store())  # Like a new process, it has not read the epoch yet.
    with engine.begin() as connection:
        connection.execute(insert(app.posts).values(id=2))
        assert likes.like(1, "ann").count == 1
    assert likes.drain() == 0
    assert app.rows() == 1
    engine.dispose()


@pytest.mark.parametrize("other", [None, Column("made", Uuid, default=uuid.uuid4)])
def test_waiting_for_the_callers_own_row_lock_times_out(
    client: Client, postgres_url: str, monkeypatch: pytest.MonkeyPatch, other: Any
) -> None:
    """The application has changed the item's row and not committed, and waits for a like to be in SQL."""
    monkeypatch.setattr(dialects, "LOCK_WAIT", "100ms")
    engine = create_engine(postgres_url)
    app = Application(engine, Integer, VARCHAR, *([] if other is None else [other]))
    app.write(1)
    likes = client.likes("posts", store=app.store(), options=LikeOptions(shards=1, commit_wait=0.1))
    likes.preload([1])
    with engine.begin() as connection:
        connection.execute(update(app.posts).values(like_count=0))
        with pytest.raises(OutcomeUnknown, match="lock timeout"):
            likes.like(1, "ann", durability="committed")
    assert likes.drain() == 0
    assert app.rows() == 1
    with engine.connect() as connection:
        assert connection.execute(text("SHOW lock_timeout")).scalar() == "0"
    engine.dispose()


def test_later_page_seeks_to_its_cursor(postgres_url: str) -> None:
    engine = create_engine(postgres_url, connect_args={"options": "-c enable_seqscan=off"})
    since = Column("since", DateTime(timezone=True), nullable=False)
    index = Index("lists", "post_id", "since", "user_id")
    app = Application(engine, Integer, VARCHAR, since, index)
    store = SqlLikes(engine, **{**app.tables(), "liked_at": "since"})
    sent: list[Any] = []
    event.listen(engine, "before_cursor_execute", lambda *seen: sent.append(seen[2:4]))
    store.likers(1, 10, Like("ann", 0))
    statement, values = sent[-1]
    with engine.connect() as connection:
        connection.execute(text("SET enable_bitmapscan = off"))
        plan = connection.exec_driver_sql(f"EXPLAIN {statement}", values).scalars().all()
    assert any("Index Cond" in line and "since <=" in line for line in plan), plan
    engine.dispose()


async def test_a_connection_that_all_tasks_share_is_refused() -> None:
    """Sharing it would roll back or partly commit the application's own transaction."""
    engine = create_async_engine("sqlite+aiosqlite://")
    app = Application(create_engine("sqlite://"))
    store = AsyncSqlLikes(engine, **app.tables())
    async with engine.begin() as connection:
        await connection.run_sync(app.posts.metadata.create_all)
        await connection.execute(insert(app.posts).values(id=1))
        for call in (store.create_tables(), store.epoch(ShardId("likes:x", 0, 1))):
            with pytest.raises(Refused, match="StaticPool"):
                await call
    async with engine.connect() as connection:
        assert (await connection.execute(select(app.posts.c.id))).scalars().all() == [1]
    await engine.dispose()


def test_a_transaction_on_the_only_connection_is_left_alone(client: Client) -> None:
    engine = create_engine("sqlite://", poolclass=StaticPool)
    app = Application(engine)
    app.write(1)
    likes = likes_of(client, app.store())
    connection = engine.connect()
    connection.execute(insert(app.posts).values(id=2))
    with pytest.raises(Unavailable, match="StaticPool"):
        likes.like(1, "ann")
    connection.commit()
    connection.close()
    with engine.connect() as connection:
        assert connection.execute(select(app.posts.c.id)).scalars().all() == [1, 2]
    likes.like(1, "ann")
    assert likes.drain() == 0
    engine.dispose()


@pytest.mark.parametrize(
    "disabled", ["statement_cache_size", "prepared_statement_cache_size", None]
)
async def test_asyncpg_uses_a_transaction_only_without_its_statement_caches(
    server_url: str, namespace: str, postgres_url: str, disabled: str | None
) -> None:
    """asyncpg sends a statement and its values separately, which PgBouncer could split up."""
    plain = create_engine(postgres_url)
    app = Application(plain, Uuid, Uuid)
    item, user = uuid.uuid4(), uuid.uuid4()
    app.write(item)
    engine = create_async_engine(
        make_url(postgres_url).set(drivername="postgresql+asyncpg"),
        connect_args={disabled: 0} if disabled else {},
    )

    def within(connection: Connection) -> Any:
        connection.execute(text("SELECT 1"))
        driver: Any = connection.connection.driver_connection
        return driver.is_in_transaction()

    assert await autocommit_async(engine, within) is bool(disabled)
    store = AsyncSqlLikes(engine, **app.tables())
    await store.create_tables()
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("posts", store=store)
        assert (await likes.like(item, user, durability="committed")).count == 1
        assert (await likes.audit()).differences == ()
    assert app.rows() == 1
    await engine.dispose()
    plain.dispose()
