"""Write-behind under backpressure, in an SQLAlchemy transaction."""

import asyncio
import math
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from fencepost import AsyncClient, Client, Overloaded, Refused
from fencepost.cache import pacing
from fencepost.sql.gate import SqlGate
from support.backlog import FILLER, LIMIT, pressed, values_in
from support.until import TIMEOUT, until_sync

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
    monkeypatch.setattr(pacing, "busy_transactions", lambda _: [])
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
from fencepost.cache import pacing
cache = Client.from_url(sys.argv[1], namespace=sys.argv[2]).cache("a", shards=1)
import sqlalchemy
cache.behind(len, gate=None)
with sqlalchemy.create_engine("sqlite://").begin() as connection:
    connection.exec_driver_sql("CREATE TABLE orders (id)")
    connection.exec_driver_sql("INSERT INTO orders VALUES (1)")
    assert pacing.busy_transactions(cache._io)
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
@pytest.mark.usefixtures("auto_flush")
@pytest.mark.parametrize("gated", [False, True])
def test_import_that_locks_out_its_flusher_loses_nothing(database_url, cache, monkeypatch, gated):
    monkeypatch.setattr(pacing, "FLUSHER_WAIT", 0.05)
    monkeypatch.setattr(pacing, "FULL_WAIT", 0.05)
    engine = sa.create_engine(database_url, connect_args={"timeout": 0.01})
    Base.metadata.create_all(engine)
    session = orm.scoped_session(orm.sessionmaker(engine))
    gate = SqlGate(engine) if gated else None
    if gate:
        gate.create_tables()

    def save_many(batch):
        with session() as own, own.begin():
            entries = gate.admit(own.connection(), batch) if gate else batch
            own.add_all(Row(text=entry.value) for entry in entries)

    writer = cache.behind(save_many, gate=gate, max_dirty=8, flush_delay=0, tries=1)
    writer.set("first", "first")
    assert writer.drain() == 0
    session.execute(sa.insert(Row).values(text="import"))
    accepted = ["first"]
    with pytest.raises(Overloaded):  # noqa: PT012
        for key in range(10_000):
            writer.set(key, str(key))
            accepted.append(str(key))
    until_sync(lambda: writer.stats()["failures"])
    session.rollback()
    assert (writer.drain(TIMEOUT), writer.dead_letters()) == (0, [])
    assert set(texts(session)) == set(accepted)
    session.remove()
    engine.dispose()


@on_sqlite
@pytest.mark.parametrize("flush", [False, True])
def test_drain_is_refused_until_the_session_has_ended_its_writes(session, cache, flush):
    writer = cache.behind(saver(session), gate=None)
    writer.set("key", "value")
    session.add(Row(text="half-done"))
    if flush:
        session.flush()
    with pytest.raises(Refused, match="commit or roll back"):
        writer.drain()
    session.rollback()
    assert (texts(session), writer.drain(), texts(session)) == ([], 0, ["value"])


@on_sqlite
@pytest.mark.usefixtures("auto_flush")
def test_close_in_a_transaction_leaves_the_values(session, cache, server_url, namespace):
    saved = []
    with Client.from_url(server_url, namespace=namespace) as own:
        writer = own.cache("drafts", shards=1).behind(saved.extend, gate=None, flush_delay=20)
        writer.set("key", "value")
        session.add(Row(text="half-done"))
    assert (saved, cache.behind(len, gate=None).backlog().values) == ([], 1)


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
