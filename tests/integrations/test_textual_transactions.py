"""A transaction that SQL text begins in autocommit mode counts like any other."""

import asyncio
import contextvars
import subprocess
import sys

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from fencepost import AsyncClient, RefreshRejected
from fencepost._transactions import State
from fencepost._transactions import sqlalchemy as adapter
from fencepost._transactions.statements import boundary_of
from fencepost.cache import Loaded

PRICE = sa.text("SELECT price FROM lamp")
CHANGE = sa.text("UPDATE lamp SET price = 59")


def create_shop(url):
    engine = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    with engine.connect() as connection:
        connection.execute(sa.text("CREATE TABLE lamp AS SELECT 49 AS price"))
    return engine


def prices_after(user, cache, end):
    """Return what the cache gives for a key that the transaction loads, and for one that a visitor does."""
    user.execute(sa.text("BEGIN"))
    user.execute(CHANGE)
    cache.get("own", lambda: user.scalar(PRICE))
    cache.invalidate("visited")
    contextvars.Context().run(cache.get, "visited", lambda: 49)
    user.execute(sa.text(end))
    return [cache.get(key, lambda: user.scalar(PRICE)) for key in ("own", "visited")]


@pytest.mark.parametrize("kind", [sa.Connection, Session])
@pytest.mark.parametrize(("end", "price"), [("COMMIT", 59), ("rollback;", 49)])
def test_cache_agrees_with_the_outcome(client, database_url, kind, end, price):
    cache = client.cache("prices")
    with kind(create_shop(database_url)) as user:
        assert prices_after(user, cache, end) == [price, price]
        assert cache.peek("own").value == price


def test_control_that_overlooks_the_text(client, postgres_url, monkeypatch):
    monkeypatch.setattr(adapter, "boundary_of", lambda _: None)
    monkeypatch.setattr(adapter.drivers, "has_transaction", lambda _: False)
    with create_shop(postgres_url).connect() as user:
        assert prices_after(user, client.cache("prices"), "ROLLBACK")[0] == 59


HIDDEN_BEGINS = {
    "sqlite": "SAVEPOINT first",
    "postgresql": "/* /* nested */ */ BEGIN",
    "mysql": "# import\nBEGIN",
}
DRIVERS = {
    "sqlite": ["pysqlite", "aiosqlite"],
    "postgres": ["psycopg", "psycopg2", "pg8000", "psycopg_async", "asyncpg"],
    "mariadb": ["pymysql", "mysqlconnector", "aiomysql"],
}


def run_with_driver(url, driver, work):
    """Call ``work`` with a sync connection in autocommit mode, also for an async driver."""
    url = url.set(drivername=f"{url.get_backend_name()}+{driver}")
    if driver == "pg8000":
        url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
    options = {"isolation_level": "AUTOCOMMIT", "poolclass": sa.NullPool}

    async def run_async():
        async with create_async_engine(url, **options).connect() as connection:
            return await connection.run_sync(work)

    if url.get_dialect().is_async:
        return asyncio.run(run_async())
    with sa.create_engine(url, **options).connect() as connection:
        return work(connection)


@pytest.mark.parametrize(("end", "price"), [("COMMIT", 59), ("ROLLBACK", 49)])
@pytest.mark.parametrize("loads", [True, False])
@pytest.mark.parametrize(
    ("database_url", "driver"),
    [(database, driver) for database in DRIVERS for driver in DRIVERS[database]],
    indirect=["database_url"],
)
def test_driver_shows_a_begin_that_the_text_hides(client, database_url, driver, loads, end, price):
    cache, url = client.cache("prices"), create_shop(database_url).url
    begin = HIDDEN_BEGINS[url.get_backend_name().replace("mariadb", "mysql")]
    assert boundary_of(begin) is None

    def work(user):
        user.exec_driver_sql(begin)
        user.execute(CHANGE)
        if loads:
            assert cache.get("own", lambda: user.scalar(PRICE)) == 59
        cache.invalidate("visited")
        contextvars.Context().run(cache.get, "visited", lambda: "old")
        user.execute(sa.text(end))
        return [cache.get(key, lambda: user.scalar(PRICE)) for key in ("own", "visited")]

    assert run_with_driver(url, driver, work) == [price, price]
    assert cache.peek("own").value == price


def test_transaction_that_the_driver_begins_is_seen(client, postgres_url):
    cache = client.cache("prices")
    with create_shop(postgres_url).connect() as user:
        with user.connection.driver_connection.transaction(force_rollback=True):
            user.execute(CHANGE)
            assert cache.get("own", lambda: user.scalar(PRICE)) == 59
        assert cache.peek("own") is None


@pytest.mark.parametrize("kind", [sa.Connection, Session])
@pytest.mark.parametrize("end", ["close", "statement", "ROLLBACK", "rollback()"])
@pytest.mark.parametrize("driver", ["psycopg", "pymysql", "mysqlconnector"])
def test_commit_of_the_driver_is_no_rollback(client, request, driver, kind, end):
    cache = client.cache("prices")
    url = create_shop(
        request.getfixturevalue("postgres_url" if driver == "psycopg" else "mariadb_url")
    ).url
    url = url.set(drivername=f"{url.get_backend_name()}+{driver}")
    with kind(sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)) as user:
        own = (user.connection() if kind is Session else user).connection.driver_connection
        own.cursor().execute("BEGIN")
        user.execute(CHANGE)
        cache.invalidate("login", "visited")
        cache.set("login", 1)
        contextvars.Context().run(cache.get, "visited", lambda: 49)
        if end == "ROLLBACK":
            user.execute(sa.text(end))
        elif end == "rollback()":
            user.rollback()
        else:
            own.commit()
        if end == "statement":
            user.execute(PRICE).all()
            assert cache.peek("visited") is None
    assert cache.peek("visited") is None
    assert bool(cache.peek("login")) == (end in ("close", "statement"))


def test_handled_error_does_not_hide_the_commit_of_the_driver(client, postgres_url):
    cache = client.cache("prices")
    with create_shop(postgres_url).connect() as user:
        with pytest.raises(sa.exc.ProgrammingError):
            user.execute(sa.text("CREATE TABLE lamp (price INTEGER)"))
        with user.connection.driver_connection.transaction():
            user.execute(CHANGE)
            cache.invalidate("lamp", revision=2)
    with pytest.raises(RefreshRejected):
        cache.set("lamp", Loaded(49, revision=1))


SCRIPT = """
import sys, django.conf, fencepost
sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.conf.settings.configure(DATABASES={"default": sqlite})
from django.db import connection
cache = fencepost.Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=30).cache("prices")
cache.invalidate("first")
connection.cursor().execute("BEGIN")
connection.cursor().execute("CREATE TABLE lamp AS SELECT 59 AS price")
cache.invalidate("lamp", revision=2)
connection.connection.commit()
"""


def test_exit_after_the_commit_of_djangos_driver_keeps_a_revision(client, server_url, namespace):
    pytest.importorskip("django")
    subprocess.run([sys.executable, "-c", SCRIPT, server_url, namespace], check=True)
    with pytest.raises(RefreshRejected):
        client.cache("prices").set("lamp", Loaded(49, revision=1))


def test_implicit_commit_is_no_rollback(client, mariadb_url):
    cache = client.cache("prices")
    with create_shop(mariadb_url).connect() as user:
        user.execute(sa.text("BEGIN"))
        user.execute(CHANGE)
        cache.invalidate("login")
        cache.set("login", 1)
        user.execute(sa.text("CREATE TABLE other (n INTEGER)"))
    assert cache.peek("login")


@pytest.mark.parametrize("mode", [0, 1])
def test_mysql_connector_whose_mode_is_set_by_text(client, mariadb_url, mode):
    url = create_shop(mariadb_url).url.set(drivername="mysql+mysqlconnector")
    options = {"init_command": f"SET autocommit={mode}"}
    with sa.create_engine(url, connect_args=options, poolclass=sa.NullPool).connect() as user:
        user.execute(CHANGE)
        client.cache("prices").get("lamp", lambda: user.scalar(PRICE))
    assert bool(client.cache("prices").peek("lamp")) == bool(mode)


@pytest.mark.anyio
async def test_async_commit_repeats_the_invalidation(server_url, namespace, client, postgres_url):
    url = create_shop(postgres_url).url.set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)
    async with (
        AsyncClient.from_url(server_url, namespace=namespace) as own,
        AsyncSession(engine) as user,
    ):
        await user.execute(sa.text("BEGIN"))
        await user.execute(CHANGE)
        await own.cache("prices").invalidate("lamp")
        contextvars.Context().run(client.cache("prices").get, "lamp", lambda: 49)
        await user.execute(sa.text("COMMIT"))
        assert client.cache("prices").peek("lamp") is None


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "READ COMMITTED"])
def test_mysql_connector_gets_no_query(client, mariadb_url, level):
    url = create_shop(mariadb_url).url.set(drivername="mysql+mysqlconnector")
    selects = sa.text("SHOW SESSION STATUS LIKE 'Com_select'")
    with sa.create_engine(url, isolation_level=level, poolclass=sa.NullPool).connect() as user:
        user.execute(CHANGE)
        before = user.execute(selects).one()
        client.cache("prices").invalidate("lamp")
        assert adapter.autocommits(user) == (level == "AUTOCOMMIT")
        assert user.execute(selects).one() == before


@pytest.mark.parametrize(
    ("sql", "boundary"),
    [
        ("start transaction read write", (State.OPEN, True)),
        ("/* import */ BEGIN IMMEDIATE; UPDATE lamp SET name = ';COMMIT'", (State.OPEN, True)),
        ("UPDATE lamp SET price = 1; COMMIT", (State.COMMITTED, False)),
        ("COMMIT; BEGIN; DELETE FROM lamp; ROLLBACK", (State.COMMITTED, False)),
        ("ROLLBACK AND CHAIN", (State.ROLLED_BACK, True)),
        ("ROLLBACK TO SAVEPOINT a", None),
        ("BEGIN NOT ATOMIC SELECT 1", None),
        ("CREATE TRIGGER t AFTER INSERT ON lamp BEGIN SELECT 1; END", None),
        ("BEGIN; CREATE TRIGGER t INSERT ON lamp BEGIN SELECT 1; END", (State.OPEN, True)),
        ("CREATE TRIGGER t INSERT ON lamp BEGIN SELECT 1; END; COMMIT", (State.COMMITTED, False)),
        ("CREATE TABLE notes (id INT); COMMIT;", (State.COMMITTED, False)),
        ("BEGIN; INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING; END", (State.COMMITTED, False)),
        ("DROP FUNCTION f; CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END", None),
        ("DO $$ BEGIN PERFORM 1; END; $$", None),
    ],
)
def test_boundary(sql, boundary):
    assert boundary_of(sql) == boundary


@pytest.mark.parametrize("kind", [sa.Connection, Session])
@pytest.mark.parametrize("then", ["close", "statement", "commit()"])
@pytest.mark.parametrize("group", ["tag", "tag and key", "clear"])
def test_group_spares_nothing_that_the_driver_rolls_back(client, postgres_url, kind, then, group):
    cache = client.cache("prices")
    with kind(create_shop(postgres_url)) as user:
        user.execute(sa.text("BEGIN"))
        user.execute(CHANGE)
        cache.clear() if group == "clear" else cache.invalidate_tags("shop")
        if group == "tag and key":
            cache.invalidate("lamp")
        cache.set("lamp", 59, tags=["shop"])
        (user.connection() if kind is Session else user).connection.driver_connection.rollback()
        if then == "statement":
            user.execute(PRICE).all()
        elif then == "commit()":
            user.commit()
    assert cache.peek("lamp") is None


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_unread_results_do_not_end_a_transaction_that_the_driver_has_shown(client, database_url):
    cache, url = client.cache("prices"), create_shop(database_url).url

    def work(user):
        user.exec_driver_sql("CREATE PROCEDURE changed() SELECT 1 UNION SELECT 2")
        user.connection.driver_connection.begin()
        user.execute(CHANGE)
        cache.get("own", lambda: user.scalar(PRICE))
        for _ in user.exec_driver_sql("CALL changed()"):
            cache.get("own", lambda: user.scalar(PRICE))
        user.exec_driver_sql("ROLLBACK")
        return cache.get("own", lambda: user.scalar(PRICE))

    assert run_with_driver(url, "pymysql", work) == 49
