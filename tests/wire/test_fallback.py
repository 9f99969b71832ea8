"""Callers that have a fallback do not each wait for a server that refuses connections."""

import asyncio
import math

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from fencepost import AsyncClient, Client, Unavailable
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.likes import LikeOptions, LikeStatus, SqlLikes
from fencepost.wire import retry
from support.until import until
from support.worlds.likes import TABLES, add_item, open_database

HOUR = 3600  # A call that waited for this long would end its test by a timeout.


async def call(method, *args):
    if type(method.__self__).__name__.startswith("Async"):
        return await method(*args)
    return await asyncio.to_thread(method, *args)


@pytest.fixture(params=[Client, AsyncClient])
async def client(request, own_server):
    """A client whose server has refused connections for as long as the call timeout."""
    own_server.kill()
    client = request.param.from_url(own_server.url, timeout=HOUR)
    backoff = client.transport().backoff
    backoff.failed()
    backoff._down_since -= HOUR
    yield client
    await call(client.aclose if request.param is AsyncClient else client.close)


async def test_call_fails_early_and_the_first_one_after_the_outage_succeeds(client, own_server):
    with retry.with_fallback():
        with pytest.raises(Unavailable) as caught:
            await call(client.command, "PING")
        assert retry.from_server(caught.value)
        own_server.start()
        assert await call(client.command, "PING") == b"PONG"


async def test_control_other_calls_wait_for_the_server(client, own_server):
    waiting = asyncio.ensure_future(call(client.command, "PING"))
    await until(lambda: client.transport().backoff.failures > 4)
    assert not waiting.done()
    await asyncio.to_thread(own_server.start)
    assert await waiting == b"PONG"


async def test_cache_loads_at_once_after_its_first_failure(client):
    cache = client.cache("prices")
    cache._server_failed(Unavailable("refused"), "a")
    assert await call(cache.get, "a", lambda: 1) == 1
    assert await call(cache.get_many, ["b"], lambda keys: {"b": 2}) == {"b": 2}


async def test_like_reads_fall_back_at_once(client, tmp_path):
    engine = open_database(tmp_path / "likes.db")
    add_item(engine, 1)
    options = LikeOptions(on_down="load")
    likes = client.likes("posts", store=SqlLikes(engine, **TABLES), options=options)
    assert await call(likes.status, 1, "ann") == LikeStatus(False, 0)
    engine.dispose()


@pytest.mark.parametrize("client", [Client], indirect=True)
async def test_commit_returns_at_once_and_its_invalidation_follows(client, own_server, caplog):
    engine = sa.create_engine("sqlite://")
    with Session(engine) as session:
        session.execute(sa.text("SELECT 1"))
        invalidate_on_commit(session, client.cache("prices"), "a")
        session.commit()
    engine.dispose()
    assert "retrying" in caplog.text
    own_server.start()
    await until(lambda: client.command("DBSIZE"))  # An invalidation leaves a record.


def test_outage_is_counted_from_its_first_failure(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(retry, "monotonic", lambda: now[0])
    backoff = retry.ConnectBackoff(2.0)
    with retry.with_fallback():
        assert backoff.give_up_at(100.0) == math.inf
        backoff.failed()
        assert backoff.give_up_at(101.0) == 102.0
        now[0] = 110.0
        assert backoff.give_up_at(110.0) == pytest.approx(110.05)
        for _ in range(10):
            backoff.failed()
        assert backoff.not_before <= 110.02  # The next call does not sit out a long pause.
        backoff.reset()
        backoff.failed()
        assert backoff.give_up_at(110.0) == 112.0
    assert backoff.give_up_at(110.0) == math.inf
