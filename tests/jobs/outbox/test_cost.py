"""The outbox puts little load on the web processes and the database of a small site."""

import threading

import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost.jobs import destination, outbox
from fencepost.jobs.outbox.relay import _lock_name
from support.until import until_sync

only_postgres = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
only_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture
def engine(database_url):
    engine = create_engine(database_url)
    outbox.create_tables(engine)
    yield engine
    engine.dispose()


@only_postgres
@pytest.mark.parametrize("has_listener", [False, True])
def test_poll_needs_a_transaction_only_for_a_begin_listener(client, engine, has_listener):
    autocommits = set()

    @event.listens_for(engine, "before_cursor_execute")
    def record(connection, cursor, *_):
        autocommits.add(cursor.connection.autocommit)

    if has_listener:
        event.listen(engine, "begin", lambda connection: None)
    outbox.Relay(client, engine).once()
    assert autocommits == {not has_listener}


@only_sqlite
def test_relay_on_standby_delivers_when_it_is_woken(client, engine, monkeypatch):
    monkeypatch.setattr("fencepost.jobs.outbox.relay._STANDBY_INTERVAL", 3600)
    queue = client.jobs("mail")
    relay = outbox.Relay(client, engine)
    with client.lock(_lock_name(engine)), relay.running():
        with engine.begin() as connection:
            outbox.add(connection, queue.task("send"))
        relay.wake()
        until_sync(lambda: relay.carried == 1)
        assert client.command("PUBSUB", "CHANNELS", f"*{client.namespace}*") == []


@only_sqlite
async def test_first_add_does_not_block_the_event_loop(client, engine, monkeypatch):
    added = threading.Event()
    registered_later = []
    monkeypatch.setattr(destination, "_FIRST_WAIT", 60)
    monkeypatch.setattr(
        destination.Destination, "_write", lambda _: registered_later.append(added.wait(30))
    )
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with async_engine.begin() as connection:
        await connection.run_sync(outbox.add, client.jobs("mail").task("send"))
    await async_engine.dispose()
    added.set()
    until_sync(lambda: registered_later)
    assert registered_later == [True]
