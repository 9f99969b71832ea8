"""fencepost's statements run while the application holds every connection of the pool."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Unavailable
from fencepost._core import sql_limits
from fencepost._libraries.sqlalchemy import undocumented
from fencepost.sql.connections import connecting, engines
from fencepost.sql.transactions import transact, transact_async
from support.servers.databases import async_url

ONE = {"pool_size": 1, "max_overflow": 0}


def select_one(connection):
    return connection.scalar(sa.select(1))


def open_connections(engine):
    opened = []
    sa.event.listen(engine, "connect", lambda driver, _: opened.append(driver))
    sa.event.listen(engine, "close", lambda driver, _: opened.remove(driver))
    return opened


@pytest.fixture
def impatient(sqlite_url):
    engine = sa.create_engine(sqlite_url, pool_timeout=0.01, **ONE)
    yield engine
    engine.dispose()


def test_threads_share_a_bounded_reserve(database_url):
    engine = sa.create_engine(database_url, pool_pre_ping=True, **ONE)
    opened = open_connections(engine)
    with engine.connect(), ThreadPoolExecutor(10) as threads:
        results = threads.map(lambda _: transact(engine, select_one, write=False), range(30))
        assert list(results) == [1] * 30
        assert len(opened) in (2, 3)
    assert len(opened) == 1
    engine.dispose()
    assert opened == []


@pytest.mark.anyio
async def test_tasks_share_a_bounded_reserve(database_url):
    engine = create_async_engine(async_url(database_url), poolclass=sa.AsyncAdaptedQueuePool, **ONE)
    opened = open_connections(engine.sync_engine)
    async with engine.connect():
        calls = [transact_async(engine, select_one, write=False) for _ in range(30)]
        assert await asyncio.gather(*calls) == [1] * 30
        assert len(opened) in (2, 3)
    assert len(opened) == 1
    await engine.dispose()
    assert opened == []


def overtake(monkeypatch, module, name, call):
    """Make ``call`` overtake the first caller of a function, as another thread could."""
    original, results = getattr(module, name), []

    def overtaken(*args, **kwargs):
        monkeypatch.setattr(module, name, original)
        results.append(call())
        return original(*args, **kwargs)

    monkeypatch.setattr(module, name, overtaken)
    return results


def test_statement_that_overtakes_an_engines_first_one_has_the_reserve(impatient, monkeypatch):
    def select():
        return transact(impatient, select_one, write=False)

    opened = open_connections(impatient)
    results = overtake(monkeypatch, undocumented, "similar_pool", select)
    with impatient.connect():
        assert [select(), *results] == [1, 1]
        assert len(opened) == 2  # Both have used the same reserve.
    assert len(opened) == 1


def test_statement_that_overtakes_an_engines_first_one_is_watched(monkeypatch):
    engine = sa.create_engine("postgresql+psycopg://")

    def prepare():
        engines.prepare(engine)
        return [vars(engine.dialect).get(name) for name in ("do_execute", "connect")]

    results = overtake(monkeypatch, connecting, "_wrap", prepare)
    wrappers = prepare()
    assert None not in wrappers
    assert results == [wrappers]  # No method is wrapped twice.


def test_control_without_a_reserve_the_statement_fails(impatient, monkeypatch):
    monkeypatch.setattr(engines, "_install_reserve", lambda engine: None)
    with impatient.connect(), pytest.raises(Unavailable, match="QueuePool limit"):
        transact(impatient, select_one, write=False)


def test_application_never_gets_the_reserve(impatient):
    with impatient.connect():
        transact(impatient, select_one, write=True)
        with pytest.raises(sa.exc.TimeoutError):
            impatient.connect()


@pytest.fixture(params=["sync", "async"])
def load_from_full_pool(request, impatient, client, server_url, namespace):
    """A function that misses a cache, whose loader needs a connection."""

    def load():
        try:
            impatient.connect().close()
        except sa.exc.TimeoutError:
            return "timed out"
        return "connected"

    async def get():
        if request.param == "sync":
            return await asyncio.to_thread(client.cache("rows", ttl=60).get, "key", load)
        async with AsyncClient.from_url(server_url, namespace=namespace) as async_client:
            return await async_client.cache("rows", ttl=60).get("key", load)

    with impatient.connect():
        transact(impatient, select_one, write=False)
        yield get


async def test_loader_never_gets_the_reserve(load_from_full_pool):
    assert await load_from_full_pool() == "timed out"


async def test_control_unmarked_loader_gets_the_reserve(load_from_full_pool, monkeypatch):
    watched = sql_limits.Watched
    monkeypatch.setattr(sql_limits, "Watched", lambda **_: watched())
    assert await load_from_full_pool() == "connected"


def test_reserve_runs_listeners_that_were_added_later(impatient):
    transact(impatient, select_one, write=False)
    sa.event.listen(impatient, "connect", lambda _, record: record.info.update(tenant=7))
    with impatient.connect():
        assert transact(impatient, lambda db: db.info["tenant"], write=False) == 7


def test_reserve_is_open_only_while_it_is_needed(impatient):
    opened = open_connections(impatient)
    for _ in range(2):
        transact(impatient, select_one, write=False)
    assert len(opened) == 1
    with impatient.connect():
        transact(impatient, select_one, write=False)
        assert len(opened) == 2
    assert len(opened) == 1
    for _ in range(3):  # Now the pool's connection returns before the reserve's.
        with impatient.connect() as held:
            transact(impatient, lambda _, held=held: held.close(), write=False)
        assert len(opened) == 1


def test_reserve_closes_with_the_overflow(sqlite_url):
    engine = sa.create_engine(sqlite_url, pool_size=1, max_overflow=2, pool_timeout=0.01)
    opened = open_connections(engine)
    with engine.connect(), engine.connect(), engine.connect():
        transact(engine, select_one, write=False)
    assert len(opened) == 1
    engine.dispose()


def test_busy_pool_opens_no_reserve(sqlite_url, monkeypatch):
    monkeypatch.setattr(engines, "FIRST_WAIT", 60)
    engine = sa.create_engine(sqlite_url, **ONE)
    with ThreadPoolExecutor(1) as threads, engine.connect() as held:
        held.info["pooled"] = True
        waiting = threads.submit(transact, engine, lambda db: db.info["pooled"], write=False)
        assert not wait([waiting], 0.2).done
    assert waiting.result()
    engine.dispose()


def test_only_connection_of_sqlite_keeps_its_transaction_to_itself(impatient):
    transact(impatient, select_one, write=False)
    with impatient.connect() as held:
        held.exec_driver_sql("BEGIN")
        with pytest.raises(Unavailable, match="QueuePool limit"):
            transact(impatient, select_one, write=True)


def test_statement_waits_for_the_pool_if_the_database_refuses_the_reserve(impatient):
    held = impatient.connect()

    @sa.event.listens_for(impatient, "do_connect")
    def refuse(*_):
        held.close()
        raise OSError("too many connections")

    assert transact(impatient, select_one, write=False) == 1


def test_database_in_memory_has_no_reserve():
    engine = sa.create_engine("sqlite://", poolclass=sa.QueuePool, pool_timeout=0.01, **ONE)
    with engine.connect(), pytest.raises(Unavailable, match="QueuePool limit"):
        transact(engine, select_one, write=False)
    engine.dispose()
