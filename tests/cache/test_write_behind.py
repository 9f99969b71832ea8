"""Write-behind through both APIs: reads, flushes, dead letters and backpressure."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from fencepost import Client
from fencepost._core.keys import shard_number
from fencepost.cache import Batch, Loaded, SaveReport, Unsaveable
from fencepost.cache.engine import base
from fencepost.cache.protocol import dead_letters
from fencepost.errors import (
    ConfigMismatch,
    FenceRefused,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Superseded,
    Unavailable,
)
from fencepost.journal.flushing.background import in_a_task
from fencepost.testing import Play
from support.adapters.cache import CacheAdapter, Loader, Make, both_apis
from support.releases import PREVIOUS_RELEASE, release_env
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.until import until
from support.worlds.behind import BehindWorld
from support.worlds.cache import KEY, make_context

LATER = {"flush_delay": 3600.0}


class DataError(Exception):
    """Has the PEP 249 name for an error that a value causes."""


class Source:
    """An in-memory data source that records its calls."""

    def __init__(self, kind: str, **rows: Any) -> None:
        self.kind, self.rows = kind, rows
        self.batches: list[Batch[Any]] = []
        self.refuses: dict[Any, Exception] = {}
        self.down: Exception | None = None
        self.held = threading.Event()
        self.held.set()
        self.entered = threading.Event()

    def _save(self, batch: Batch[Any]) -> None:
        self.batches.append(batch)
        if self.down is not None:
            raise self.down
        for entry in batch:
            if entry.value in list(self.refuses):
                raise self.refuses[entry.value]
        for entry in batch:
            self.rows[entry.key] = entry.value

    @property
    def save(self) -> Callable[[Batch[Any]], Any]:
        async def save(batch: Batch[Any]) -> None:
            self.entered.set()
            # It is a threading.Event.
            while not self.held.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0)
            self._save(batch)

        def save_now(batch: Batch[Any]) -> None:
            self.entered.set()
            assert self.held.wait(30)
            self._save(batch)

        return save if self.kind == "async" else save_now

    def load(self, key: str) -> Any:
        async def load() -> Any:
            return self.rows.get(key)

        return load if self.kind == "async" else lambda: self.rows.get(key)


class Writer:
    """An async interface to a sync or async write-behind writer."""

    def __init__(self, api: CacheAdapter, source: Source, gate: Any = None, **options: Any) -> None:
        self.api, self.source = api, source
        self.writes = api.cache.behind(source.save, gate=gate, **options)

    def __getattr__(self, verb: str) -> Any:
        method = getattr(self.writes, verb)
        if self.api.kind == "async" or verb == "stats":
            return method

        async def call(*args: Any, **kwargs: Any) -> Any:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self.api._threads, lambda: method(*args, **kwargs))

        return call

    @contextlib.asynccontextmanager
    async def flushing(self, **options: Any) -> AsyncIterator[Any]:
        if self.api.kind == "async":
            async with self.writes.flusher(**options) as stats:
                yield stats
            return
        scope = self.writes.flusher(**options)
        yield scope.__enter__()
        await asyncio.to_thread(scope.__exit__, None, None, None)

    async def read(self, key: str = "k") -> Any:
        return await self.api.get(key, self.source.load(key))


@pytest.fixture
def make_writer(make: Make, kind: str) -> Callable[..., Writer]:
    """Return a factory for writers that have separate clients and share one source."""
    source = Source(kind, k="old")

    def writer(cache: dict[str, Any] | None = None, **options: Any) -> Writer:
        api = make(**{"shards": 2, "on_down": "raise", **(cache or {})})
        return Writer(api, source, **{"flush_delay": 0.01, **options})

    return writer


MakeWriter = Callable[..., Writer]


# -- reads


@both_apis
async def test_write_is_read_before_it_is_saved(make_writer: MakeWriter, kind: str) -> None:
    local, remote = make_writer(**LATER), make_writer(**LATER)
    assert await local.read() == "old"
    first = await local.set("k", "new")
    for writer in (local, remote):
        assert await writer.read() == "new"
        assert (await writer.api.peek("k")).value == "new"
        assert await writer.api.get_many(["k"], Loader(kind).load) == {"k": "new"}
    assert local.source.rows == {"k": "old"}
    assert await local.set("k", "newer") > first
    assert await remote.read() == "newer"
    explained = await remote.api.explain("k")
    assert (explained.state, explained.ends_in) == ("fresh", None)
    assert explained.unsaved > first
    assert (await local.backlog()).values == 1
    assert await local.drain() == 0
    assert local.source.rows == {"k": "newer"}
    assert (await local.api.explain("k")).unsaved is None
    assert [(item.key, item.value) for item in local.source.batches[0]] == [("k", "newer")]


@both_apis
async def test_nothing_makes_an_unsaved_value_a_miss(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(cache={"ttl": 0.001, "beta": 1.0}, **LATER)
    await writer.set("k", "new", tags=["g"])
    key = writer.api.key("k")
    assert await writer.api.command("PTTL", key.entry) == -1  # No TTL.
    await writer.api.invalidate("k")
    await writer.api.invalidate("k", hard=False)
    await writer.api.invalidate_tags("g")
    assert await writer.api.touch("k", ttl=0.001)
    assert await writer.read() == "new"
    assert await writer.api.get("k", writer.source.load("k"), tags=["other"], stale=0) == "new"
    assert (await writer.api.refresh("k", writer.source.load("k"))).value == "new"
    await writer.api.command("DEL", key.entry)
    assert await writer.read() == "new"
    await writer.api.command("SET", key.entry, b"rubbish")
    assert await writer.read() == "new"


@both_apis
async def test_saved_value_expires_normally(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(cache={"ttl": 60, "stale": 40}, **LATER)
    await writer.set("k", "new", tags=["g"])
    await writer.drain()
    entry = writer.api.key("k").entry
    left = await writer.api.command("PTTL", entry)
    assert 90_000 < left <= 100_000
    read = await writer.api.entry("k", writer.source.load("k"), tags=["g"])
    assert (read.value, read.status) == ("new", "hit")
    await writer.api.invalidate_tags("g")
    writer.source.rows["k"] = "by somebody else"
    assert await writer.api.get("k", writer.source.load("k"), tags=["g"]) == "by somebody else"


@both_apis
async def test_earlier_load_is_not_published_after_the_save(
    make_writer: MakeWriter, kind: str
) -> None:
    writer, other = make_writer(**LATER), make_writer(**LATER)
    load = Loader(kind, "old", held=True)
    reading = asyncio.ensure_future(other.api.entry("k", load.load))
    await load.wait_began()
    await writer.set("k", "new")
    await writer.drain()
    load.go.set()
    await reading
    assert await other.read() == "new"


@both_apis
async def test_none_deletes(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(**LATER)
    await writer.set("k", None)
    entry = await writer.api.peek("k")
    assert (entry.value, entry.status) == (None, "negative")
    assert await writer.read() is None
    await writer.drain()
    assert writer.source.rows == {"k": None}


# -- flushes


@both_apis
async def test_writes_between_two_flushes_are_one_save(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(**LATER)
    for value in range(20):
        await writer.set("k", value)
        await writer.set(f"k{value % 3}", value)
    await writer.drain()
    saved = [(entry.key, entry.value) for batch in writer.source.batches for entry in batch]
    assert sorted(saved) == [("k", 19), ("k0", 18), ("k1", 19), ("k2", 17)]
    assert writer.stats()["saved"] == 4


@both_apis
async def test_flusher_saves_due_values_and_drains_on_exit(
    make_writer: MakeWriter, kind: str
) -> None:
    writer = make_writer()
    async with writer.flushing() as stats:
        await writer.set("k", "new")
        await until(lambda: stats.done.saved == 1)
        assert writer.source.rows == {"k": "new"}
    assert (await writer.backlog()).values == 0
    late = make_writer(**LATER)
    async with late.flushing():
        await late.set("k", "at the end")
    assert late.source.rows == {"k": "at the end"}


@both_apis
async def test_write_during_a_save_waits_for_the_next_flush(
    make_writer: MakeWriter, kind: str
) -> None:
    writer = make_writer(**LATER)
    await writer.set("k", "first")
    writer.source.held.clear()
    flushing = asyncio.ensure_future(writer.drain())
    await until(writer.source.entered.is_set)
    await writer.set("k", "second")
    writer.source.held.set()
    assert await flushing == 0
    saved = [entry.value for batch in writer.source.batches for entry in batch]
    assert saved == ["first", "second"]
    assert await writer.read() == "second"


@both_apis
async def test_drain_timeout_leaves_values_in_the_journal(
    make_writer: MakeWriter, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    writer = make_writer(**LATER)
    async with writer.flushing(drain=0):
        await writer.set("k", "new")
    assert "1 items are still in the journal" in caplog.text
    assert await writer.read() == "new"
    assert await make_writer().drain() == 0
    assert writer.source.rows == {"k": "new"}


@both_apis
async def test_batches_carry_scope_epoch_fence_and_versions(
    make_writer: MakeWriter, kind: str
) -> None:
    writer = make_writer(cache={"shards": 1}, **LATER)
    version = await writer.set("k", 1)
    await writer.drain()
    await writer.set("k", 2)
    await writer.drain()
    first, second = writer.source.batches
    assert first.scope == second.scope == f"{writer.api.client.namespace}:cache:products/0"
    assert first.order < second.order
    assert first.entries[0].version >> 32 == first.epoch
    assert second.order < 2**63  # a BIGINT
    assert [entry.version for entry in first] == [version]
    assert second.entries[0].version > version
    assert len(first) == 1


# -- failures


@both_apis
async def test_source_that_is_down_loses_nothing(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer()
    writer.source.down = ConnectionRefusedError("down")
    async with writer.flushing(drain=0) as stats:
        await writer.set("k", "new")
        await until(lambda: stats.failures > 0)
        assert await writer.read() == "new"
    assert writer.source.rows == {"k": "old"}
    assert await writer.dead_letters() == []
    assert await writer.drain(0.1) == 1
    writer.source.down = None
    assert await writer.drain() == 0
    assert writer.source.rows == {"k": "new"}


@both_apis
async def test_rejected_value_is_dead_lettered_without_blocking_others(
    make_writer: MakeWriter, kind: str
) -> None:
    writer = make_writer(cache={"shards": 1}, **LATER)
    writer.source.refuses = {"poison": Unsaveable("too bad")}
    for number in range(9):
        await writer.set(f"k{number}", "poison" if number == 4 else number)
    assert await writer.drain() == 0
    assert writer.source.rows == {"k": "old"} | {f"k{n}": n for n in range(9) if n != 4}
    (aside,) = await writer.dead_letters()
    assert (aside.key, aside.value, aside.reason) == ("k4", "poison", "Unsaveable: too bad")
    assert await writer.read("k4") is None
    writer.source.refuses = {}
    assert await writer.replay_dead_letters("k4", "k5") == 1
    assert await writer.dead_letters() == []
    assert await writer.drain() == 0
    assert writer.source.rows["k4"] == "poison"


@both_apis
async def test_newer_write_replaces_a_dead_letter(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(**LATER)
    writer.source.refuses = {"poison": Unsaveable("too bad")}
    await writer.set("k", "poison")
    await writer.drain()
    await writer.set("k", "better")
    assert await writer.dead_letters() == []
    await writer.drain()
    assert writer.source.rows == {"k": "better"}


@both_apis
async def test_retry_does_not_overwrite_a_concurrent_write(
    make_writer: MakeWriter,
    kind: str,
    open_client: Callable[..., Client],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writer = make_writer(**LATER)
    writer.source.refuses = {"poison": Unsaveable("too bad")}
    await writer.set("k", "poison")
    await writer.drain()
    other = (
        open_client()
        .cache("products", shards=2, on_down="raise")
        .behind(writer.source.save, gate=None)
    )
    replay = dead_letters.replay

    def overtaken(*args: Any) -> Any:
        other.set("k", "better")
        return replay(*args)

    monkeypatch.setattr(dead_letters, "replay", overtaken)
    assert await writer.replay_dead_letters("k") == 0
    assert await writer.read() == "better"


@both_apis
async def test_failing_value_is_retried_up_to_tries(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(cache={"shards": 1}, tries=3, **LATER)
    writer.source.refuses = {"poison": DataError("out of range")}
    await writer.set("k", "poison")
    for tried in range(1, 4):
        report: SaveReport = await flush(writer, "k")
        assert (report.deferred, report.aside) == ((1, 0) if tried < 3 else (0, 1))
    (aside,) = await writer.dead_letters()
    assert aside.reason == "DataError: out of range"


@both_apis
async def test_unclassified_error_dead_letters_nothing(make_writer: MakeWriter, kind: str) -> None:
    """A ``save_many`` with a mistake in it must not empty the journal."""
    writer = make_writer(cache={"shards": 1}, tries=1, **LATER)
    writer.source.down = KeyError("a mistake")
    for number in range(4):
        await writer.set(f"k{number}", number)
    names = [f"k{number}" for number in range(4)]
    with pytest.raises(KeyError):
        await flush(writer, *names)
    assert (await writer.backlog()).values == 4
    writer.source.down = None
    writer.source.refuses = {2: KeyError("a mistake of this one")}
    report = await flush(writer, *names)
    assert (report.saved, report.aside) == (3, 1)


@both_apis
async def test_failing_source_is_not_called_for_every_value(
    make_writer: MakeWriter, kind: str
) -> None:
    writer = make_writer(cache={"shards": 1}, **LATER)
    writer.source.down = KeyError("a mistake")
    for number in range(64):
        await writer.set(f"k{number}", number)
    with pytest.raises(KeyError):
        await flush(writer, *(f"k{number}" for number in range(64)))
    assert len(writer.source.batches) == 16
    writer.source.batches.clear()
    writer.source.down = ConnectionRefusedError("down")
    with pytest.raises(ConnectionRefusedError):
        await flush(writer, *(f"k{number}" for number in range(64)))
    assert len(writer.source.batches) == 1


@both_apis
async def test_dead_letters_are_replayed_and_discarded_by_key_or_all(make_writer, kind):
    writer = make_writer(**LATER)
    writer.source.refuses = {"two\nlines": Unsaveable("too\nbad")}
    versions = {str(key): await writer.set(key, "two\nlines") for key in range(6)}
    assert await writer.drain(30) == 0
    assert {letter.key: letter.version for letter in await writer.dead_letters()} == versions
    assert len(await writer.dead_letters(2)) == 2
    with pytest.raises(Refused, match="limit"):
        await writer.dead_letters(-1)
    with pytest.raises(Refused, match="key"):
        await writer.discard_dead_letters(0, None)
    assert await writer.discard_dead_letters(0, "unknown") == 1
    assert await writer.read("1") is None
    # A tool needs neither the application's type nor its gate.
    tool = make_writer(cache={"type": int}, gate=object())
    assert await tool.replay_dead_letters() == 5
    assert (await writer.read("1"), await writer.dead_letters()) == ("two\nlines", [])
    assert await writer.drain(30) == 0
    writer.source.refuses = {}
    assert await writer.replay_dead_letters(1, 1, 0) == 1
    assert await writer.discard_dead_letters() == 4
    assert await writer.drain(30) == 0
    assert writer.source.rows == {"k": "old", "1": "two\nlines"}


@both_apis
async def test_backlog_shows_the_failure_to_other_processes(make_writer, kind):
    writer, other = make_writer(), make_writer()
    writer.source.down = ConnectionRefusedError("down")
    await writer.set("k", "new")
    assert (await other.backlog()).failure == ""
    async with writer.flushing(drain=0) as stats:
        await until(lambda: stats.failures and stats.passes)
        passes = stats.passes
        await until(lambda: stats.passes > passes)
    assert (await other.backlog()).failure == "ConnectionRefusedError: down"
    writer.source.down = None
    assert await writer.drain(30) == 0
    assert (await other.backlog()).failure == ""


@both_apis
async def test_lone_value_is_dead_lettered_whatever_the_exception(make_writer, kind):
    writer = make_writer(tries=2)
    writer.source.refuses = {"poison": KeyError("title")}
    await writer.set("k", "poison")
    assert await writer.drain(30) == 0
    assert [letter.reason for letter in await writer.dead_letters()] == ["KeyError: 'title'"]


@both_apis
async def test_connection_error_counts_only_while_others_are_saved(make_writer, kind, monkeypatch):
    monkeypatch.setattr("fencepost.cache.protocol.flush.OUTAGE_GRACE", 0.0)
    writer = make_writer(cache={"shards": 1}, tries=1)
    writer.source.refuses = {"huge": ConnectionResetError()}
    await writer.set("k", "huge")
    for _ in range(3):
        with pytest.raises(ConnectionResetError):
            await flush(writer, "k")
    await writer.set("other", "small")
    assert await flush(writer, "k", "other") == SaveReport(entries=2, saved=1, aside=1)


@both_apis
async def test_failing_value_can_be_corrected_at_the_backlog_limit(make_writer, kind):
    writer = make_writer(cache={"shards": 1}, max_dirty=1)
    writer.source.refuses = {"huge": ConnectionResetError()}
    await writer.set("k", "huge")
    with pytest.raises(ConnectionResetError):
        await flush(writer, "k")
    with pytest.raises(Overloaded):
        await writer.set("other", "small")
    await writer.set("k", "small")
    assert (await writer.drain(30), writer.source.rows) == (0, {"k": "small"})


@both_apis
async def test_good_value_is_found_behind_many_bad_ones(make_writer, kind):
    writer = make_writer(cache={"shards": 1}, tries=1, batch_items=20)
    writer.source.refuses = {"poison": KeyError("title")}
    for number in range(30):
        await writer.set(number, "poison")
    await writer.set("k", "new")
    assert (await writer.drain(30), writer.source.rows) == (0, {"k": "new"})
    assert len(await writer.dead_letters()) == 30


RELEASED_FLUSHER = """
import sys
from fencepost import Client
from fencepost.cache import Unsaveable

def save(batch):
    for entry in batch:
        print(entry.key, entry.value)
        if sys.argv[3] == "reject":
            raise Unsaveable("no")

with Client.from_url(sys.argv[1], namespace=sys.argv[2], timeout=30) as client:
    sys.exit(client.cache("rows", shards=1, on_down="raise").behind(save, gate=None).drain(30))
"""


def test_previous_release_saves_its_replayed_dead_letter(client, server, namespace):
    def released_flush(mode):
        command = [sys.executable, "-c", RELEASED_FLUSHER, server.url, namespace, mode]
        return subprocess.check_output(command, env=release_env(PREVIOUS_RELEASE), text=True)

    writer = client.cache("rows", shards=1, on_down="raise").behind(pytest.fail, gate=None)
    writer.set("k", "new")
    released_flush("reject")
    assert writer.replay_dead_letters() == 1
    assert released_flush("save") == "k new\n"
    assert (writer.backlog().values, writer.dead_letters()) == (0, [])


@dataclass
class Draft:
    body: Any


@pytest.mark.parametrize(
    ("type", "value"), [(Draft, Draft((1, 2))), (None, {"body": (1, 2), "author": 7})]
)
def test_write_to_a_function_key_is_saved_whole(client, type, value):
    read = Draft((1, 2))
    cache, source = client.cache("drafts", type=type, shards=1, on_down="raise"), Source("sync")

    @cache.cached(key="draft:{number}")
    def draft(number: int) -> Draft:
        pytest.fail("the value is cached")

    writer = cache.behind(source.save, gate=None)
    writer.set(draft.key(1), value)
    assert draft(1) == read
    assert writer.drain(30) == 0
    assert (source.rows, draft(1)) == ({"draft:1": value}, read)


@both_apis
async def test_dead_letters_are_limited(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(cache={"shards": 1}, max_dead_letters=1, **LATER)
    writer.source.refuses = {"poison": Unsaveable("too bad")}
    await writer.set("a", "poison")
    await writer.set("b", "poison")
    report = await flush(writer, "a", "b")
    assert report.aside == 1
    assert (await writer.backlog()).values == 1
    assert "max_dead_letters" in (await writer.backlog()).failure
    assert {await writer.read("a"), await writer.read("b")} == {None, "poison"}


@both_apis
async def test_value_of_another_type_is_dead_lettered(make_writer: MakeWriter, kind: str) -> None:
    first = make_writer(cache={"shards": 1}, **LATER)
    await first.set("k", "text")
    typed = make_writer(cache={"shards": 1, "type": int}, **LATER)
    report = await flush(typed, "k")
    assert report.aside == 1
    (aside,) = await first.dead_letters()
    assert aside.value == "text"
    with pytest.raises(Refused, match="not of the type"):
        await typed.set("k", "another")


@both_apis
async def test_undecodable_dead_letter_survives_a_replay(
    make_writer: MakeWriter, kind: str
) -> None:
    """It must not be written as None, which deletes the row."""
    first = make_writer(cache={"shards": 1}, **LATER)
    await first.set("k", "text")
    typed = make_writer(cache={"shards": 1, "type": int}, **LATER)
    await flush(typed, "k")
    assert await typed.replay_dead_letters("k") == 1
    await flush(typed, "k")
    assert typed.source.rows == {"k": "old"}
    assert (await typed.backlog()).values == 0
    assert await first.replay_dead_letters("k") == 1
    assert await first.drain() == 0
    assert first.source.rows == {"k": "text"}


@both_apis
async def test_reading_an_undecodable_unsaved_value_raises(
    make_writer: MakeWriter, kind: str
) -> None:
    first = make_writer(cache={"shards": 1}, **LATER)
    await first.set("k", "text")
    typed = make_writer(cache={"shards": 1, "type": int}, **LATER)
    with pytest.raises(Refused, match="another type"):
        await typed.read()
    with pytest.raises(Refused, match="another type"):
        await typed.api.get_many(["k", "other"], Loader(kind).load)
    assert (await typed.api.explain("other")).lease == ""
    assert typed.api.cache.stats()["discarded"] < 5
    assert await first.read() == "text"


@both_apis
async def test_writers_are_slowed_and_then_refused(make_writer: MakeWriter, kind: str) -> None:
    writer = make_writer(cache={"shards": 1}, max_dirty=8, **LATER)
    writer.source.down = ConnectionRefusedError("down")
    refused: Overloaded | None = None
    for number in range(100):
        writer.writes._backpressure.next_poll = 0.0
        try:
            await writer.set(f"k{number}", number)
        except Overloaded as error:
            refused = error
            break
    assert refused is not None
    assert "max_dirty" in str(refused)
    waiting = (await writer.backlog()).values
    assert waiting == number == 8
    writer.source.down = None
    await writer.drain()
    await writer.set("k", "again")
    # At 75% of the limit, a writer waits for its own flush.
    for number in range(20):
        writer.writes._backpressure.next_poll = writer.writes._backpressure.no_join_before = 0.0
        await writer.set(f"k{number}", number)
    assert (await writer.backlog()).values <= 6


@both_apis
async def test_full_server_rejects_writes_atomically_and_can_be_drained(
    kind: str, namespace: str
) -> None:
    with ServerProcess("valkey") as server:
        api = CacheAdapter(kind, server.url, namespace, shards=1, on_down="raise")
        writer = Writer(api, Source(kind, k="old"), **LATER)
        await writer.set("k", "new")
        await api.command("CONFIG", "SET", "maxmemory", "1")
        with pytest.raises(Overloaded):
            await writer.set("k", "newer")
        with pytest.raises(Overloaded):
            await writer.set("other", "newer")
        assert await writer.read() == "new"
        assert await api.command("EXISTS", api.key("other").entry, api.key("other").journal) == 0
        assert await writer.drain() == 0
        assert writer.source.rows == {"k": "new"}
        assert await api.command("EXISTS", api.key("k").journal) == 0
        await api.close()


@both_apis
async def test_every_operation_detects_a_different_shard_count(
    kind: str, make: Make, make_writer: MakeWriter
) -> None:
    writer = make_writer(**LATER)
    shards = writer.api.options.shards
    names = (f"k{number}" for number in itertools.count())
    key = next(k for k in names if shard_number(k, shards) != shard_number(k, shards + 1))
    await writer.set(key, "new")
    for other in (0, shards + 1):
        options: dict[str, Any] = {"on_down": "raise"} if other else {}
        api, loader = make(shards=other, **options), Loader(kind, "old")
        calls = [
            lambda api=api, loader=loader: api.get(key, loader.load),
            lambda api=api, loader=loader: api.entry(key, loader.load),
            lambda api=api: api.get_many([key], dict),
            lambda api=api: api.peek(key),
            lambda api=api: api.touch(key),
            lambda api=api: api.invalidate(key),
        ]
        if other:
            written = Writer(api, Source(kind), **LATER)
            calls.append(lambda written=written: written.set(key, "newer"))
        else:
            calls.append(lambda api=api: api.set(key, "newer"))
            calls.append(lambda api=api: api.write_around(key, str))
        for call in calls:
            with pytest.raises(ConfigMismatch, match=f"pass shards={shards}"):
                await call()
        assert loader.calls == 0
    assert (await writer.api.peek(key)).value == "new"
    # After data loss, the next writer stores the shard count again.
    prefix = writer.api._context.prefix
    await writer.api.command("DEL", *await writer.api.command("KEYS", f"{prefix}*"))
    for number in range(2):
        await writer.set(key, number)
    with pytest.raises(ConfigMismatch):
        await make(shards=shards + 1, on_down="raise").peek(key)


@both_apis
async def test_running_process_detects_a_changed_shard_count(
    kind: str, make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After data loss, the first process to connect sets the count."""
    monkeypatch.setattr(base, "SHARD_CHECK_INTERVAL", 0.0)
    for runs_on in (0, 2):
        options: dict[str, Any] = {"on_down": "raise"} if runs_on else {}
        old, other, loader = (
            make(shards=runs_on, **options),
            make(shards=3, on_down="raise"),
            Loader(kind, "v"),
        )
        assert await old.get("before", loader.load) == "v"
        await old.command("DEL", *await old.command("KEYS", f"{old._context.prefix}*"))
        assert await other.peek("k") is None
        with pytest.raises(ConfigMismatch, match="pass shards=3"):
            await old.get("k", loader.load)
        assert loader.calls == 1
        await old.command("DEL", *await old.command("KEYS", f"{old._context.prefix}*"))


@both_apis
async def test_direct_writes_are_rejected_on_a_write_behind_cache(
    make_writer: MakeWriter, make: Make, kind: str
) -> None:
    writer = make_writer(**LATER)
    with pytest.raises(Refused, match="write-behind"):
        await writer.api.set("k", 1)
    with pytest.raises(Refused, match="write-behind"):
        await writer.api.write_through("k", 1, Loader(kind).load)
    with pytest.raises(Refused, match="write-behind"):
        await writer.api.write_around("k", Loader(kind).load)
    with pytest.raises(Refused, match="shards=16"):
        make().cache.behind(writer.source.save, gate=None)
    with pytest.raises(Refused, match="on_down='raise'"):
        make(shards=4, on_down="load")
    with pytest.raises(Refused, match="no revision"):
        await writer.set("k", Loaded(1))
    with pytest.raises(Refused):
        await writer.set("k", object())
    with pytest.raises(Refused, match="batch_items"):
        writer.api.cache.behind(writer.source.save, gate=None, batch_items=0)
    assert writer.source.batches == []


async def flush(writer: Writer, *names: str) -> SaveReport:
    """Flush some keys of the only shard, due or not."""
    if writer.api.kind == "async":
        report: SaveReport = await writer.writes._journal.flush(0, names)
        return report
    from fencepost._core.port import run_sync

    return await asyncio.to_thread(lambda: run_sync(writer.writes._journal.flush(0, names)))


async def test_cancellation_during_flusher_shutdown_propagates() -> None:
    """The saver takes time to clean up after its own cancellation."""
    started, ending = asyncio.Event(), asyncio.Event()

    async def work(stopped: Callable[[], bool]) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ending.set()
            # There is no event for this.
            while not task.cancelling():  # noqa: ASYNC110
                await asyncio.sleep(0)

    async def block() -> None:
        async with in_a_task("products", work):
            await started.wait()

    task = asyncio.ensure_future(block())
    await ending.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("binary", ["valkey", "redis-6.2"])
def test_full_server_can_invalidate_and_dead_letter(binary):
    require(binary, find_binary(binary) is not None)
    saved = []

    def save(batch):
        if any(entry.key == "bad" for entry in batch):
            raise DataError
        saved.extend(entry.key for entry in batch)

    with ServerProcess(binary) as server, Client.from_url(server.url) as client:
        cache = client.cache("products")
        cache.set("k", Loaded("v", revision=1))
        writer = client.cache("rows", shards=1, on_down="raise").behind(save, gate=None, tries=1)
        writer.set("good", 1)
        writer.set("bad", 1)
        client.command("CONFIG", "SET", "maxmemory", "1")
        cache.invalidate("k")
        assert cache.peek("k") is None
        assert writer.drain(30) == 0
        assert (saved, [letter.key for letter in writer.dead_letters()]) == (["good"], ["bad"])


# -- scripted interleavings


@pytest.fixture
def world(server_url: str, namespace: str) -> Iterator[tuple[BehindWorld, Any]]:
    with Client.from_url(server_url) as client:
        yield BehindWorld(opened=False, namespace=namespace), client


OPEN = "{0}.epoch {0}.look {0}.raise_epoch {0}.open"


def test_paused_flusher_is_refused(world: tuple[BehindWorld, Any]) -> None:
    behind, client = world
    play = Play(client.port, w=behind.writes(2), f=behind.flushes())
    play.run(OPEN.format("w") + " w.put w.answered f.epoch f.look f.claim")
    play.add(v=behind.writes(3), g=behind.flushes())
    play.run("v.epoch v.look v.put v.answered g.epoch g.look g.claim g.save g.ack")
    assert behind.db.state.value == 3
    play.run("f.save")  # The gate rejects it, and its next claim is empty.
    assert behind.db.state.value == 3
    play.run("f.claim f.ack")
    assert play.result("f") == 0
    assert behind.db.state.violation == ""


def test_paused_flusher_without_a_fence_writes_the_older_value(
    world: tuple[BehindWorld, Any],
) -> None:
    behind, client = world
    behind.source.fenced = behind.source.versioned = False
    play = Play(client.port, w=behind.writes(2), f=behind.flushes())
    play.run(OPEN.format("w") + " w.put w.answered f.epoch f.look f.claim")
    play.add(v=behind.writes(3), g=behind.flushes())
    play.run("v.epoch v.look v.put v.answered g.epoch g.look g.claim g.save g.ack f.save")
    assert behind.db.state.value == 2


@pytest.mark.parametrize("fault", ["lost", "dropped", "cut"])
def test_write_whose_reply_is_lost_is_not_repeated(
    world: tuple[BehindWorld, Any], fault: str
) -> None:
    behind, client = world
    play = Play(client.port, w=behind.writes(2))
    play.run(OPEN.format("w") + f" w.put!{fault}")
    with pytest.raises(Unavailable if fault == "cut" else OutcomeUnknown):
        play.result("w")
    play.add(r=behind.reads())
    behind.observed.state = behind.observed.state._replace(versions=((1, 0), (2, 1)))
    rest = "r.version_of" if fault == "lost" else "r.claim r.load r.publish r.version_of"
    play.run(f"r.begin r.get {rest}")
    assert play.result("r") == ((2,) if fault == "lost" else (1,))


def test_server_that_may_evict_the_journal_is_refused(
    world: tuple[BehindWorld, Any], namespace: str
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with (
        ServerProcess("valkey", "--maxmemory-policy", "allkeys-lru") as server,
        Client.from_url(server.url) as client,
    ):
        cache = client.cache("c", shards=1, on_down="raise")
        writes = cache.behind(lambda batch: None, gate=None)
        with pytest.raises(Refused, match="maxmemory-policy"):
            writes.set("k", 1)


def test_any_source_can_raise_superseded() -> None:
    error = Superseded("412 Precondition Failed", by="fence")
    assert (error.by, isinstance(error, FenceRefused)) == ("fence", True)
    assert make_context(shards=3, on_down="raise").keys(KEY).entry.endswith("}:k:v")
