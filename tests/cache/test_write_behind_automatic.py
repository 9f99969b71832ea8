"""A write-behind writer saves by itself. ``tests/core/test_services.py`` covers the ways to exit."""

import asyncio
import contextvars
import gc
import threading

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, Client, Overloaded
from fencepost._core.services import Services
from fencepost.cache import Unsaveable
from fencepost.journal.flushing.backpressure import Backpressure, Level
from fencepost.sql.gate import SqlGate
from support.flushers import automatic_flushers_of
from support.forks import in_child
from support.until import TIMEOUT, until, until_sync

pytestmark = pytest.mark.usefixtures("auto_flush")
NEVER = 3600


class Source(dict):
    def save_many(self, batch):
        self.update({entry.key: entry.value for entry in batch})


@pytest.fixture
def source():
    return Source()


@pytest.fixture
def open_writer(open_client, source):
    def create(client=None, save_many=source.save_many, gate=None, **options):
        cache = (client or open_client()).cache("drafts", shards=2)
        return cache.behind(save_many, gate=gate, **{"flush_delay": 0, **options})

    return create


@pytest.mark.parametrize("api", [Client, AsyncClient])
def test_writer_must_name_its_gate(api, server_url):
    with pytest.raises(TypeError, match="'gate'"):
        api.from_url(server_url).cache("drafts", shards=1).behind(len)


def test_value_is_saved_while_the_client_is_open(open_writer, source):
    writer = open_writer()
    writer.set(1, "Hello")
    until_sync(lambda: source == {"1": "Hello"})


async def test_async_value_is_saved_while_the_client_is_open(
    open_writer, source, server_url, namespace
):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        writer = open_writer(client)
        await writer.set(1, "Hello")
        await until(lambda: source == {"1": "Hello"})


@pytest.mark.parametrize(("automatic", "saved"), [(True, {"1": "Hello"}), (False, {})])
def test_close_saves_unless_auto_flush_is_off(open_writer, open_client, source, automatic, saved):
    client = open_client()
    writer = open_writer(client, flush_delay=NEVER, auto_flush=automatic)
    writer.set(1, "Hello")
    client.close()
    assert source == saved


def test_each_event_loop_saves_as_it_ends(open_writer, source, server_url, namespace):
    client = AsyncClient.from_url(server_url, namespace=namespace)
    writer = open_writer(client, flush_delay=NEVER)
    for text in ("Hel", "Hello"):
        asyncio.run(writer.set(1, text))
        assert source == {"1": text}
    asyncio.run(client.aclose())


def test_forked_child_starts_its_own_flusher(open_writer, open_client, source):
    client = open_client()
    writer = open_writer(client, flush_delay=NEVER)
    writer.set(1, "parent")

    def write():
        writer.set(2, "child")
        client.close()
        return source["2"].encode()

    assert in_child(write) == b"child"


def test_process_that_only_reads_saves_nothing(open_writer, open_client, source):
    open_writer(auto_flush=False).set(1, "Hello")
    client = open_client()
    writer = open_writer(client)
    assert client.cache("drafts", shards=2).peek(1).value == "Hello"
    assert writer.backlog().values == 1
    client.close()
    assert source == {}


def test_dedicated_flusher_needs_no_automatic_one(open_writer, open_client, source):
    client = open_client()
    writer = open_writer(client)
    with writer.flusher():
        writer.set(1, "inside")
        assert not automatic_flushers_of(client)
    writer.set(2, "after")
    until_sync(lambda: source == {"1": "inside", "2": "after"})


def test_automatic_flusher_outlasts_a_dedicated_one(open_writer, open_client, source):
    client = open_client()
    writer = open_writer(client)
    writer.set(1, "before")
    [automatic] = automatic_flushers_of(client)
    with writer.flusher():
        writer.set(2, "inside")
    writer.set(3, "after")
    until_sync(lambda: source == {"1": "before", "2": "inside", "3": "after"})
    assert automatic_flushers_of(client) == [automatic]


def test_flusher_of_a_dropped_writer_saves_and_ends(open_writer, open_client, source):
    client = open_client()
    for key in range(5):
        open_writer(client, flush_delay=NEVER).set(key, "value")
    gc.collect()
    until_sync(lambda: not automatic_flushers_of(client))
    assert len(source) == 5


def test_flusher_lacks_the_context_of_the_request_that_started_it(open_writer):
    tenant = contextvars.ContextVar("tenant", default=None)
    seen = []
    writer = open_writer(save_many=lambda batch: seen.append(tenant.get()))
    tenant.set("first")
    writer.set(1, "Hello")
    until_sync(lambda: seen)
    assert seen[0] is None


def test_replayed_dead_letter_is_saved(open_writer, open_client, source):
    def reject(batch):
        raise Unsaveable("too long")

    rejected = open_writer(save_many=reject, auto_flush=False)
    rejected.set(1, "Hello")
    assert rejected.drain(TIMEOUT) == 0
    client = open_client()
    assert open_writer(client).replay_dead_letters() == 1
    client.close()
    assert source == {"1": "Hello"}


def test_rejected_write_starts_the_flusher_that_makes_room(open_writer, source, monkeypatch):
    open_writer(auto_flush=False).set("old", "value")
    writer = open_writer(max_dirty=1)
    full = Backpressure(writer.options, 2, level=Level.REFUSE)
    monkeypatch.setattr(writer, "_backpressure", full)  # The flusher cannot lower this level.
    with pytest.raises(Overloaded):
        writer.set(1, "rejected")
    until_sync(lambda: source == {"old": "value"})


@pytest.mark.parametrize("automatic", [True, False])
def test_backpressure_runs_save_many_only_with_auto_flush(open_writer, monkeypatch, automatic):
    monkeypatch.setattr(Services, "auto_flush", False)
    threads = []
    writer = open_writer(
        save_many=lambda batch: threads.append(threading.current_thread()),
        max_dirty=4,
        auto_flush=automatic,
    )
    writer._backpressure.record(0, 3, 0.0)
    writer._backpressure.update_level(0.0)
    writer.set(1, "Hello")
    assert threads == [threading.current_thread()] * automatic


def test_gate_whose_database_threads_cannot_share_gets_no_flusher(open_writer, open_client, source):
    engine = sa.create_engine("sqlite://")
    gate = SqlGate(engine)
    gate.create_tables()
    client = open_client()
    writer = open_writer(client, gate=gate)
    writer.set(1, "Hello")
    assert not automatic_flushers_of(client)
    assert writer.drain(TIMEOUT) == 0
    client.close()
    engine.dispose()


@pytest.mark.parametrize(("admits", "expected"), [(True, "Hello"), (False, "Hel")])
def test_gate_stops_a_stalled_automatic_flusher(
    open_writer, open_client, source, tmp_path, admits, expected
):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/site.db?timeout=60")
    gate = SqlGate(engine)
    gate.create_tables()
    stalled, resume = threading.Event(), threading.Event()

    def save_many(batch):
        with engine.begin() as connection:
            source.save_many(gate.admit(connection, batch) if admits else batch)

    def save_late(batch):
        stalled.set()
        assert resume.wait(TIMEOUT)
        save_many(batch)

    slow_client, client = open_client(), open_client()
    slow = open_writer(slow_client, save_late, gate)
    slow.set(1, "Hel")
    assert stalled.wait(TIMEOUT)
    writer = open_writer(client, save_many, gate, auto_flush=False)
    writer.set(1, "Hello")
    assert writer.drain(TIMEOUT) == 0
    resume.set()
    slow_client.close()
    client.close()
    engine.dispose()
    assert source == {"1": expected}
