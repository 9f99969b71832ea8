"""Invalidation on commit, with real sessions and servers."""

import asyncio
from contextlib import suppress
from contextvars import Context
from unittest import mock

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session

from fencepost import AsyncClient, Client, Refused, Unavailable
from fencepost.cache.engine import waiting
from fencepost.cache.protocol import write
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.testing.proxy import Proxy
from fencepost.wire import owed
from support.until import until, until_sync


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True)
    code: Mapped[int] = mapped_column(unique=True)


@pytest.fixture
def session(sqlite_url):
    engine = create_engine(sqlite_url)
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture
async def async_session(session):
    engine = create_async_engine(session.bind.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine) as async_session:
        yield async_session
    await engine.dispose()


@pytest.fixture
def cache(client):
    cache = client.cache("items", ttl=3600)
    for key in "abcd":
        cache.set(key, 1, tags=[f"tag-{key}"])
    return cache


@pytest.fixture
def proxy(server):
    with Proxy(server.url) as proxy:
        yield proxy


def cached(cache):
    """Return the keys that another request finds."""
    return "".join(key for key in "abcd" if Context().run(cache.peek, key) is not None)


def test_commit_invalidates_keys_and_tags_once(session, cache):
    session.add(Item(code=1))
    invalidate_on_commit(scoped_session(lambda: session), cache, "a", tags=["tag-b"])
    session.flush()
    assert cached(cache) == "abcd"
    session.commit()
    assert cached(cache) == "cd"
    cache.set("a", 2)
    session.commit()
    assert cached(cache) == "acd"


@pytest.mark.parametrize("on_commit", [True, False], ids=["on-commit", "negative-control"])
def test_read_during_transaction_leaves_no_stale_entry(session, cache, on_commit):
    def count():
        with Session(session.bind) as reader:
            return reader.query(Item).count()

    session.add(Item(code=1))
    if on_commit:
        invalidate_on_commit(session, cache, "count")
    else:
        with mock.patch.object(waiting, "after"):
            cache.invalidate("count")
    assert Context().run(cache.get, "count", count) == 0
    session.commit()
    assert cache.get("count", count) == (1 if on_commit else 0)


@pytest.mark.parametrize("end", ["rollback", "close"])
def test_rollback_invalidates_too(session, cache, end):
    with session.begin_nested():
        invalidate_on_commit(session, cache, "a")
    invalidate_on_commit(session, cache, "b")
    session.begin_nested()
    invalidate_on_commit(session, cache, "c")
    getattr(session, end)()
    assert cached(cache) == "d"


def test_savepoints_wait_for_the_end_of_the_transaction(database_url, cache, request):
    engine = create_engine(database_url)
    request.addfinalizer(engine.dispose)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Item(code=1))
        with session.begin_nested():
            invalidate_on_commit(session, cache, "a")
        with suppress(IntegrityError), session.begin_nested():
            with session.begin_nested():
                invalidate_on_commit(session, cache, "b")
            invalidate_on_commit(session, cache, "a", "c")
            session.add(Item(code=1))
        session.begin_nested()  # The commit releases this savepoint.
        invalidate_on_commit(session, cache, "d")
        assert cached(cache) == "abcd"
    assert cached(cache) == ""


@pytest.mark.parametrize("in_flush", [False, True])
@pytest.mark.parametrize("reply_lost", [False, True])
def test_applied_commit_always_invalidates(session, cache, monkeypatch, in_flush, reply_lost):
    def commit(connection):
        connection.commit()
        if reply_lost:
            raise ConnectionResetError

    monkeypatch.setattr(session.bind.dialect, "do_commit", commit)
    with suppress(ConnectionResetError), session.begin():
        session.add(Item(code=1))
        if in_flush:
            event.listen(
                session, "after_flush", lambda *_: invalidate_on_commit(session, cache, "a")
            )
        else:
            invalidate_on_commit(session, cache, "a")
    assert session.query(Item).count() == 1
    assert cached(cache) == "bcd"


def test_invalid_arguments_register_nothing(session, cache, server_url):
    for args, tags in [
        ((session, cache, "a", None), ()),
        ((session, cache, "a"), "tag-a"),
        ((session.connection(), cache, "a"), ()),
        ((session, "a"), ()),
        ((session, AsyncClient.from_url(server_url).cache("items"), "a"), ()),
    ]:
        with pytest.raises(Refused):
            invalidate_on_commit(*args, tags=tags)
    session.commit()
    assert cached(cache) == "abcd"


@pytest.mark.parametrize(("limit", "left"), [(100, "d"), (1, "")])
def test_outage_delays_invalidation(
    session, cache, proxy, namespace, caplog, monkeypatch, limit, left
):
    monkeypatch.setattr(owed, "MAX_OWED", limit)
    proxy.hold("request")  # Even the handshake is held, so only a retry can succeed.
    with Client.from_url(proxy.url, namespace=namespace, timeout=0.3) as client:
        for code, key in enumerate("ab"):
            session.add(Item(code=code))
            invalidate_on_commit(session, client.cache("items"), key, tags=["tag-c"])
            session.commit()
        assert session.query(Item).count() == 2
        assert cached(cache) == "abcd"
        assert [r.levelname for r in caplog.records if r.name == "fencepost.cache"].count(
            "WARNING"
        ) == 1
        proxy.release("request")
        until_sync(lambda: not client._health.failing)
        assert cached(cache) == left


def test_thread_start_failure_spares_the_commit_and_later_retries(session, cache, caplog):
    with mock.patch.object(write, "invalidate", side_effect=Unavailable("down")):
        invalidate_on_commit(session, cache, "a")
        with mock.patch("threading.Thread.start", side_effect=RuntimeError("no more threads")):
            session.commit()
        assert "no more threads" in caplog.text
        invalidate_on_commit(session, cache, "b")
        session.commit()
    until_sync(lambda: not cache._health.failing)
    assert cached(cache) == "cd"


def test_client_that_closes_before_the_commit_still_invalidates(
    session, cache, server_url, namespace
):
    with Client.from_url(server_url, namespace=namespace) as closed:
        invalidate_on_commit(session, closed.cache("items"), "b")
    invalidate_on_commit(session, cache, "a")
    session.commit()
    assert cached(cache) == "cd"


async def test_async_session_with_both_kinds_of_cache(async_session, cache, server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        async with async_session.begin():
            async_session.add(Item(code=1))
            invalidate_on_commit(async_session, cache, "a")
            await async_session.run_sync(
                invalidate_on_commit, client.cache("items"), tags=["tag-b"]
            )
            savepoint = await async_session.begin_nested()
            invalidate_on_commit(async_session, client.cache("items"), "c")
            await savepoint.rollback()
        assert cached(cache) == "d"


async def test_async_invalidation_is_retried(async_session, cache, proxy, namespace):
    proxy.hold("request")
    async with AsyncClient.from_url(proxy.url, namespace=namespace, timeout=0.3) as client:
        invalidate_on_commit(async_session, client.cache("items"), "a")
        await async_session.commit()
        assert cached(cache) == "abcd"
        proxy.release("request")
        await until(lambda: cached(cache) == "bcd")


@pytest.mark.parametrize("closes_at_once", [False, True])
async def test_cancelled_request_still_invalidates(
    async_session, cache, proxy, namespace, closes_at_once
):
    async def request():
        async with async_session.begin():
            async_session.add(Item(code=1))
            invalidate_on_commit(async_session, client.cache("items"), "a")

    proxy.hold("request")
    async with AsyncClient.from_url(proxy.url, namespace=namespace, timeout=60) as client:
        task = asyncio.create_task(request())
        await until(lambda: proxy.count("HELLO"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        asyncio.get_running_loop().call_soon(proxy.release, "request")
        if not closes_at_once:
            await until(lambda: cached(cache) == "bcd")
    assert cached(cache) == "bcd"
    assert await async_session.get(Item, 1) is not None
