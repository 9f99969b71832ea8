"""What a process finds out about a like cache when it starts."""

import asyncio
import gc
import socket
import uuid
from contextlib import nullcontext

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from campus.proxies import pgbouncer
from fencepost import AsyncClient, Client, ConfigMismatch, Denied, Refused, Unavailable
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from support.worlds.likes import TABLES, activities

pytestmark = pytest.mark.anyio


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


async def test_refused_likes_are_logged_once(open_likes, closed_port, caplog):
    likes = open_likes(url=f"redis://127.0.0.1:{closed_port}", client={"timeout": 0.05})
    for _ in range(2):
        with pytest.raises(Unavailable):
            await likes.like(1, "ann")
    assert caplog.text.count("likes and unlikes are refused") == 1


async def test_wrong_configuration_still_raises(open_likes, server_url):
    await open_likes().check(on_down="log")
    with pytest.raises(ConfigMismatch):
        await open_likes(shards=3).check(on_down="log")
    with pytest.raises(Denied):
        await open_likes(url=server_url.replace("://", "://nobody:wrong@")).check(on_down="log")
    with pytest.raises(Refused, match="on_down"):
        await open_likes().check(on_down="load")


async def test_unknown_database_is_no_outage(open_likes, database_url):
    url = sa.make_url(database_url)
    engine = sa.create_engine(url.set(database=f"{url.database}/absent"))
    with pytest.raises(Unavailable):
        await open_likes(SqlLikes(engine, **TABLES)).check(on_down="log")


def two_caches(client, engine, key, second=-1):
    votes = sa.Table(
        "votes",
        sa.MetaData(),
        *(sa.Column(name, sa.Integer) for name in ("activity_id", "user_id", "value")),
        sa.UniqueConstraint(*key),
    )
    votes.create(engine)
    tables = {"item": activities.c.id, "count": None, "likes": votes, "liked_at": None}
    return [
        client.likes(
            name,
            store=SqlLikes(engine, where={"value": value}, **tables),
            options=LikeOptions(shards=1),
        )
        for name, value in (("ups", 1), ("downs", second))
    ]


@pytest.mark.parametrize(
    ("more", "second", "collides"), [([], -1, True), (["value"], -1, False), (["value"], 1, True)]
)
def test_second_of_two_colliding_caches_takes_no_likes(client, engine, more, second, collides):
    ups, downs = two_caches(client, engine, ["activity_id", "user_id", *more], second)
    SqlLikes(engine, **TABLES).create_tables()
    ups.like(1, 7)
    with refused_if(collides):
        downs.like(1, 8)
    with refused_if(collides):
        ups.check()
    assert ups.drain(10) == downs.drain(10) == 0
    del ups
    gc.collect()
    downs.like(1, 8)


def refused_if(collides):
    return pytest.raises(Refused, match="write the same row") if collides else nullcontext()


@pytest.mark.parametrize(("condition", "collides"), [("", True), ("WHERE value = 1", False)])
def test_check_finds_a_collision_on_an_undeclared_key(client, engine, condition, collides):
    caches = two_caches(client, engine, [])
    with engine.begin() as db:
        db.exec_driver_sql(f"CREATE UNIQUE INDEX one ON votes (activity_id, user_id) {condition}")
    with refused_if(collides):
        caches[1].check()


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
async def test_role_that_cannot_log_in_is_no_outage(open_likes, database_url):
    engine = sa.create_engine(sa.make_url(database_url).set(username="pg_monitor"))
    with pytest.raises(Unavailable, match="not permitted to log in"):
        await open_likes(SqlLikes(engine, **TABLES)).check(on_down="log")


@pytest.fixture
def starts(server_url, caplog):
    """Return whether the check logs an outage, instead of raising, for a URL that cannot connect."""

    async def starts(url, driver):
        url = url.set(drivername=f"{url.get_backend_name()}+{driver}")
        name = uuid.uuid4().hex
        settings = {"namespace": name, "timeout": 30}  # Concurrent checks must not collide.
        try:
            if url.get_dialect().is_async:
                store = AsyncSqlLikes(create_async_engine(url, poolclass=sa.NullPool), **TABLES)
                async with AsyncClient.from_url(server_url, **settings) as aio:
                    await aio.likes(name, store=store).check(on_down="log")
            else:
                store = SqlLikes(sa.create_engine(url, poolclass=sa.NullPool), **TABLES)
                with Client.from_url(server_url, **settings) as own:
                    await asyncio.to_thread(own.likes(name, store=store).check, on_down="log")
        except Unavailable:
            return False
        assert f"{name!r}: the setup was not checked" in caplog.text
        return True

    return starts


async def test_wrong_postgres_option_is_no_outage(starts, postgres_url):
    with_option = sa.make_url(postgres_url).update_query_string
    for option in ("sslmode=required", "schema=public", "connect_timeout=5s", "options=-cabsent=1"):
        for driver in ("psycopg", "psycopg2", "psycopg_async"):
            assert not await starts(with_option(option), driver), (option, driver)
    for setting in ("statement_timeout", "statement_timeout=-5", "max_connections=5"):
        assert not await starts(with_option(f"options=-c{setting}"), "psycopg"), setting
    assert not await starts(with_option("ssl=required"), "asyncpg")


async def test_wrong_mysql_option_is_no_outage(starts, mariadb_url):
    url = sa.make_url(mariadb_url).update_query_string("sql_mode=absent")
    assert not await starts(url, "pymysql")
    assert not await starts(url, "aiomysql")


@pytest.mark.parametrize("problem", ["password", "full", "down"])
async def test_pgbouncer_outage_differs_from_a_wrong_password(
    starts, postgres_url, closed_port, problem
):
    settings = {
        "password": "auth_type = scram-sha-256",
        "full": "max_client_conn = 0",
        "down": "query_wait_timeout = 0.01\n[databases]\n"
        f"site = host=127.0.0.1 port={closed_port} user=postgres",
    }
    with pgbouncer(postgres_url, settings[problem]) as pooled:
        url = sa.make_url(pooled).set(password="wrong", database="site")
        drivers = ("psycopg", "psycopg2", "pg8000", "asyncpg")
        started = await asyncio.gather(*(starts(url, driver) for driver in drivers))
    assert started == [problem != "password"] * len(drivers)


def test_engine_in_place_of_a_store_names_the_cure(client, engine):
    likes = client.likes("posts", store=engine)
    for call in (likes.check, lambda: likes.like(1, "ann"), lambda: likes.status(1)):
        with pytest.raises(AttributeError, match=r"'Engine' .* store=SqlLikes\(engine"):
            call()
    with pytest.raises(Refused, match=r"SqlLikes\(engine, kind=.* got Engine"):
        client.reactions("votes", store=engine)


async def test_async_engine_in_place_of_a_store_names_the_cure(server_url, namespace):
    engine = create_async_engine("sqlite+aiosqlite://")
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        likes = client.likes("posts", store=engine)
        with pytest.raises(AttributeError, match="AsyncSqlLikes"):
            await likes.like(1, "ann")
        with pytest.raises(Refused, match="AsyncSqlLikes"):
            client.reactions("votes", store=engine)
    await engine.dispose()
