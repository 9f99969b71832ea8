"""Write-behind under backpressure, in an SQLAlchemy transaction."""

import asyncio
import math
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from fencepost import AsyncClient
from fencepost.cache import pacing
from fencepost.cache.views import sessions
from support.backlog import FILLER, LIMIT, pressed, values_in
from support.until import TIMEOUT, until_sync

LAST_RESORT = "no flusher makes room"
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows_of_a_site"
    id = sa.Column(sa.Integer, primary_key=True)
    text = sa.Column(sa.String(20), nullable=False)


@pytest.fixture
def session(database_url):
    engine = sa.create_engine(database_url)
    Base.metadata.create_all(engine)
    session = orm.scoped_session(orm.sessionmaker(engine))
    yield session
    session.remove()
    engine.dispose()


@pytest.fixture
def cache(client):
    return client.cache("drafts", shards=1)


def saver(session):
    def save_many(batch):
        session.add_all(Row(text=value) for value in values_in(batch))
        session.commit()

    return save_many


def texts(session):
    return session.scalars(sa.select(Row.text).order_by(Row.id)).all()


def write_and_roll_back(session, cache, *, flush):
    writer = pressed(cache, saver(session))
    session.add(Row(text="half-done"))
    if flush:
        session.flush()
    writer.set("key", "value")
    session.rollback()
    assert writer.drain() == 0
    return texts(session)


@pytest.mark.parametrize("flush", [False, True])
def test_save_does_not_commit_the_work_of_its_writer(session, cache, flush):
    assert write_and_roll_back(session, cache, flush=flush) == ["value"]


@on_sqlite
def test_control_that_ignores_the_session(session, cache, monkeypatch):
    monkeypatch.setattr(sessions, "caller_has_work", lambda: False)
    assert write_and_roll_back(session, cache, flush=True) == ["half-done", "value"]


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
def test_save_does_not_release_the_locks_of_its_writer(session, cache):
    writer = pressed(cache, saver(session))
    session.execute(sa.select(Row).with_for_update())
    transaction = session().get_transaction()
    writer.set("key", "value")
    assert session().get_transaction() is transaction


@on_sqlite
def test_connection_counts_until_its_transaction_ends(session, cache):
    saved = []
    writer = pressed(cache, lambda batch: saved.extend(values_in(batch)))
    with session.get_bind().connect() as connection:
        connection.execute(sa.insert(Row).values(text="order"))
        writer.set("first", "during")
        connection.commit()
        writer.set("second", "after")
    assert saved == ["after"]


def test_autocommit_connection_has_no_transaction(session, cache):
    saved = []
    writer = pressed(cache, lambda batch: saved.extend(values_in(batch)))
    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    session.execute(sa.insert(Row).values(text="order"))
    writer.set("key", "value")
    assert saved == ["value"]


@on_sqlite
def test_old_backlog_delays_a_writer_once_if_its_flusher_is_blocked(
    session, client, cache, monkeypatch
):
    waits, saved = [], []

    async def has_leader(*_):
        waits.append(1)
        return True

    monkeypatch.setattr(pacing, "has_leader", has_leader)
    monkeypatch.setattr(pacing, "FLUSHER_WAIT", 0.01)
    monkeypatch.setattr(pacing, "_NO_WAIT", 1000)
    writer = cache.behind(saved.extend, gate=None, max_age_dirty=1000)
    cache.behind(len, gate=None).set("old", FILLER)
    client.command("ZINCRBY", writer._shards[0].keys.since, -800_000, "old")
    writer.set("first", FILLER)
    session.add(Row(text="import"))
    for key in range(3):
        writer.set(key, "value")
    assert (waits, saved) == ([1], [])


@on_sqlite
def test_writer_with_much_room_rarely_reads_the_backlog(session, cache):
    writer = cache.behind(len, gate=None)
    writer._backpressure.record(0, 80_000, 0.0)
    writer._backpressure.update_level(0.0)
    writer._backpressure.next_poll = math.inf
    session.add(Row(text="import"))
    for key in range(99):
        writer.set(key, "value")
    assert writer.stats()["dirty"] == 80_000
    writer.set("last", "value")
    assert writer.stats()["dirty"] == 100


def test_writer_observes_sqlalchemy_although_its_cache_is_older(server_url, namespace):
    code = """
import sys
from fencepost import Client
from fencepost.cache.views import sessions
cache = Client.from_url(sys.argv[1], namespace=sys.argv[2]).cache("a", shards=1)
import sqlalchemy
cache.behind(len, gate=None)
with sqlalchemy.create_engine("sqlite://").begin() as connection:
    connection.exec_driver_sql("CREATE TABLE orders (id)")
    connection.exec_driver_sql("INSERT INTO orders VALUES (1)")
    assert sessions.caller_has_work()
"""
    subprocess.run([sys.executable, "-c", code, server_url, namespace], check=True, timeout=120)


@on_sqlite
def test_writer_saves_at_once_if_only_another_thread_has_written(session, cache):
    saved = []
    writer = pressed(cache, lambda batch: saved.extend(values_in(batch)))
    with ThreadPoolExecutor(1) as other:
        other.submit(lambda: session.add(Row(text="order"))).result()
        texts(session)
        writer.set("key", "value")
        other.submit(session.remove).result()
    assert saved == ["value"]


@on_sqlite
def test_import_finishes_although_it_blocks_its_flusher(session, cache, monkeypatch, caplog):
    monkeypatch.setattr(pacing, "FLUSHER_WAIT", 0.05)
    importer, blocked, unblocked = threading.current_thread(), threading.Event(), threading.Event()

    def save_many(batch):
        if threading.current_thread() is not importer:
            blocked.set()
            unblocked.wait(TIMEOUT)

    writer = pressed(cache, save_many, 36)
    with writer.flusher():
        until_sync(blocked.is_set)
        session.add(Row(text="import"))
        for key in range(2 * LIMIT):
            writer.set(key, "value")
        assert writer.backlog().values <= 36
        unblocked.set()
    assert caplog.text.count(LAST_RESORT) == 1


@on_sqlite
async def test_async_writer_minds_only_the_transaction_of_its_task(
    session, database_url, server_url, namespace
):
    engine = create_async_engine(database_url.replace("sqlite", "sqlite+aiosqlite", 1))
    saved = []

    async def save_many(batch):
        saved.extend(values_in(batch))

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        writer = client.cache("drafts", shards=1).behind(save_many, gate=None, max_dirty=LIMIT)
        filler = client.cache("drafts", shards=1).behind(save_many, gate=None)
        for key in range(30):
            await filler.set(key, FILLER)
        await writer.set(0, FILLER)
        written = asyncio.Event()

        async def other_request():
            await written.wait()
            await writer.set("other", "outside")

        other = asyncio.create_task(other_request())
        async with AsyncSession(engine) as own:
            await own.execute(sa.insert(Row).values(text="order"))
            await writer.set("own", "in a transaction")
            written.set()
            await other
    await engine.dispose()
    assert saved == ["outside"]
