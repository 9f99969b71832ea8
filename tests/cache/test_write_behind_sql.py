"""Write-behind into real databases: the fencing gate, and killed or paused flusher processes."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, exc
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.cache import Batch, Unsaved
from fencepost.errors import ConfigMismatch, FencepostError, Superseded
from fencepost.journal.protocol import ShardId
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from support import preloaded
from support.process import SteppedProcess, pause
from support.until import until_sync
from support.worlds.behind_sql import OPTIONS, metadata, rows_of, save_in, save_rows


@pytest.fixture(
    params=[
        "sqlite",
        "postgres",
        "mariadb",
    ]
)
def database(request):
    return request.getfixturevalue(f"{request.param}_url")


@pytest.fixture
def engine(database: str) -> Iterator[Engine]:
    engine = create_engine(database)
    metadata.create_all(engine)
    SqlGate(engine).create_tables()
    yield engine
    engine.dispose()


def batch(fence: int, *entries: tuple[str, str, int], epoch: int = 1) -> Batch[str]:
    return Batch("c/0", epoch, fence, tuple(Unsaved(*entry) for entry in entries))


def opened(engine: Engine) -> SqlGate:
    gate = SqlGate(engine)
    assert gate.epoch(ShardId("c", 0, 1)) == 0
    assert gate.raise_epoch(ShardId("c", 0, 1), 0, 1)
    return gate


def test_superseded_batch_is_rejected_entirely(engine: Engine) -> None:
    gate = opened(engine)
    save_rows(engine, gate, batch(7, ("a", "new", 2)))
    with pytest.raises(Superseded) as refused:
        save_rows(engine, gate, batch(6, ("a", "old", 1), ("b", "old", 1)))
    assert refused.value.by == "fence"
    assert rows_of(engine) == {"a": "new"}
    save_rows(engine, gate, batch(7, ("b", "halved", 1)))  # the other half of the same claim
    assert rows_of(engine) == {"a": "new", "b": "halved"}


def test_another_epoch_is_refused(engine: Engine) -> None:
    gate = opened(engine)
    assert gate.raise_epoch(ShardId("c", 0, 1), 1, 2)
    assert not gate.raise_epoch(ShardId("c", 0, 1), 1, 3)
    with pytest.raises(Superseded) as refused:
        save_rows(engine, gate, batch(9, ("a", "old", 1)))
    assert refused.value.by == "epoch"
    save_rows(engine, gate, batch(1, ("a", "new", 1), epoch=2))


def test_restored_journal_is_not_saved_again(engine: Engine) -> None:
    gate = opened(engine)
    save_rows(engine, gate, batch(1, ("a", "new", 5), ("b", "b", 6)))
    save_rows(engine, gate, batch(2, ("a", "old", 4), ("b", "b", 6), ("c", "c", 4)))
    assert rows_of(engine) == {"a": "new", "b": "b", "c": "c"}


def test_rollback_leaves_the_gate_unchanged(engine: Engine) -> None:
    gate = opened(engine)

    def broken() -> None:
        with engine.begin() as connection:
            save_in(connection, gate.admit(connection, batch(9, ("a", "new", 9))))
            raise RuntimeError("the application's own")

    with pytest.raises(RuntimeError):
        broken()
    save_rows(engine, gate, batch(1, ("a", "first", 1)))
    assert rows_of(engine) == {"a": "first"}


def test_gate_rejects_a_different_shard_count(engine: Engine) -> None:
    gate = opened(engine)
    with pytest.raises(ConfigMismatch):
        gate.epoch(ShardId("c", 0, 2))


def test_flusher_saves_and_deletes_rows(engine: Engine, client: Client) -> None:
    gate = SqlGate(engine)
    products = client.cache("rows", **OPTIONS)
    writes = products.behind(lambda batch: save_rows(engine, gate, batch), gate=gate)
    with writes.flusher():
        for number in range(30):
            writes.set(f"k{number % 10}", f"v{number}")
        writes.set("k0", None)
        assert products.get("k9", lambda: pytest.fail("it is there")) == "v29"
    assert rows_of(engine) == {f"k{number}": f"v{20 + number}" for number in range(1, 10)}


def test_gate_can_be_added_later(engine: Engine, client: Client) -> None:
    products, gate = client.cache("rows", **OPTIONS), SqlGate(engine)
    writes = products.behind(lambda batch: None, gate=None)
    writes.set("k", "saved without")
    assert writes.drain() == 0
    writes = products.behind(lambda batch: save_rows(engine, gate, batch), gate=gate)
    writes.set("k", "new")
    assert writes.drain() == 0
    assert rows_of(engine) == {"k": "new"}


def test_missing_gate_argument_is_reported(
    engine: Engine, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    gate = SqlGate(engine)
    writes = client.cache("rows", **OPTIONS).behind(
        lambda batch: save_rows(engine, gate, batch), gate=None
    )
    writes.set("k", "new")
    with writes.flusher(drain=0):
        until_sync(lambda: "gate=" in caplog.text)
    assert writes.backlog().values == 1


async def test_gate_of_an_async_engine(tmp_path: Path, server_url: str, namespace: str) -> None:
    path = tmp_path / "rows.db"
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
    gate = AsyncSqlGate(engine)
    await gate.create_tables()
    async with engine.begin() as connection:
        await connection.run_sync(metadata.create_all)

    async def save(batch: Batch[str]) -> None:
        async with engine.begin() as connection:
            entries = await connection.run_sync(gate.admit, batch)
            await connection.run_sync(save_in, entries)

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        writes = client.cache("rows", **OPTIONS).behind(save, gate=gate)
        async with writes.flusher():
            await writes.set("k", "new")
    await engine.dispose()
    seen = create_engine(f"sqlite:///{path}")
    assert rows_of(seen) == {"k": "new"}
    seen.dispose()


async def test_first_writers_open_a_shard_together(
    tmp_path: Path, server_url: str, namespace: str
) -> None:
    """Separate attempts would queue for SQLite's write lock and time out."""

    class Counted(AsyncSqlGate):
        calls = 0

        async def epoch(self, place: ShardId) -> int:
            self.calls += 1
            return await super().epoch(place)

    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'rows.db'}")
    gate = Counted(engine)
    await gate.create_tables()

    async def save(batch: Batch[str]) -> None:
        pass

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        writes = client.cache("rows", **OPTIONS).behind(save, gate=gate)
        await asyncio.gather(*[writes.set(f"k{number}", "new") for number in range(100)])
    await engine.dispose()
    assert gate.calls < 10


def test_restored_dead_letter_does_not_override_a_newer_write(engine, client):
    """A failover brings back a dead letter whose key has been written and saved since."""
    gate, cache = SqlGate(engine), client.cache("rows", **OPTIONS)
    broken = cache.behind(lambda batch: [int(entry.value) for entry in batch], gate=gate, tries=1)
    broken.set("k", "old")
    assert broken.drain(30) == 0
    letters = broken._shards[0].keys.dead_letters
    record = client.command("HGET", letters, "k")
    writes = cache.behind(lambda batch: save_rows(engine, gate, batch), gate=gate)
    writes.set("k", "new")
    assert writes.drain(30) == 0
    client.command("HSET", letters, "k", record)
    assert (writes.replay_dead_letters(), writes.drain(30)) == (1, 0)
    assert cache.get("k", lambda: rows_of(engine)["k"]) == "new"


def test_lost_reply_of_commit_is_saved_once(engine: Engine, client: Client) -> None:
    """The flusher retries, and the gate skips the version that it has already saved."""
    gate, losses, executed = SqlGate(engine), [1], []

    def save(batch: Batch[str]) -> None:
        save_rows(engine, gate, batch)
        if losses.pop() if losses else 0:
            raise ConnectionResetError("the reply of COMMIT")

    writes = client.cache("rows", **OPTIONS).behind(save, gate=gate)
    writes.set("k", "new")

    @event.listens_for(engine, "before_cursor_execute")
    def note(*arguments: Any) -> None:
        if "INTO rows" in arguments[2].replace("`", ""):
            executed.append(arguments[2])

    assert writes.drain() == 0
    assert writes.stats()["failures"] == 1
    assert rows_of(engine) == {"k": "new"}
    assert len(executed) == 1


# -- SQL failures

FAULTS = {
    "busy": lambda: exc.OperationalError("", None, Exception("database is locked")),
    "constraint": lambda: exc.IntegrityError("", None, Exception("constraint failed")),
    "disconnect": lambda: exc.DBAPIError(
        "", None, Exception("closed"), connection_invalidated=True
    ),
    "pool timeout": exc.TimeoutError,
}


@pytest.mark.rotate("fault", keep=["mariadb-pool timeout"])
@pytest.mark.parametrize("fault", FAULTS)
def test_failure_at_each_sql_step_loses_no_acknowledged_write(engine, client, fault, monkeypatch):
    """Fails each statement and commit in turn, from opening the shard to saving the batch."""
    sleep = client.port.sleep
    monkeypatch.setattr(client.port, "sleep", lambda seconds: sleep(seconds / 50))
    gate, countdown = SqlGate(engine), -1

    def fail_once(connection, *args):
        nonlocal countdown
        countdown -= 1
        if countdown == 0:
            connection.connection.rollback()
            raise FAULTS[fault]()

    event.listen(engine, "before_cursor_execute", fail_once)
    event.listen(engine, "commit", fail_once)
    expected = {}
    for step in itertools.count(1):
        cache = client.cache(f"rows{step}", **OPTIONS)
        writes = cache.behind(lambda batch: save_rows(engine, gate, batch), gate=gate)
        countdown = step
        for key in (f"a{step}", f"b{step}"):
            try:
                writes.set(key, "new")
            except FencepostError, exc.SQLAlchemyError:
                assert cache.peek(key) is None
            else:
                expected[key] = cache.get(key, pytest.fail)
        assert writes.drain(30) == 0
        injected, countdown = countdown <= 0, -1
        assert (rows_of(engine), writes.dead_letters()) == (expected, [])
        if not injected:
            break
    assert step > 5


@pytest.mark.parametrize("fault", ["busy", "disconnect", "pool timeout"])
def test_outage_after_a_partial_save_dead_letters_nothing(client, fault):
    errors, saved = [FAULTS["constraint"](), None, FAULTS[fault]()], []

    def save(batch):
        if errors and (error := errors.pop(0)):
            raise error
        saved.extend(entry.key for entry in batch)

    writes = client.cache("rows", **OPTIONS).behind(save, gate=None, tries=1)
    writes.set("a", 1)
    writes.set("b", 1)
    assert (writes.drain(30), writes.dead_letters(), sorted(saved)) == (0, [], ["a", "b"])


# -- processes


@pytest.fixture
def flusher(
    server_url: str, namespace: str, database: str, engine: Engine
) -> Iterator[Callable[[], SteppedProcess]]:
    with ExitStack() as stack:

        def make() -> SteppedProcess:
            worker = SteppedProcess(
                "behind_worker", server_url, namespace, database, popen=preloaded.SQL.popen
            )
            stack.callback(worker.close)
            return worker

        yield make


def test_flusher_that_is_killed_loses_nothing(
    flusher: Callable[[], SteppedProcess], engine: Engine, client: Client
) -> None:
    gate = SqlGate(engine)
    writes = client.cache("rows", **OPTIONS).behind(
        lambda batch: save_rows(engine, gate, batch), gate=gate
    )
    writes.set("k", "new")
    worker = flusher()
    assert worker.read_line() == "saving"
    worker.process.send_signal(signal.SIGKILL)
    worker.process.wait()
    assert writes.backlog().values == 1
    assert writes.drain() == 0
    assert rows_of(engine) == {"k": "new"}


def test_paused_flusher_is_rejected_when_it_resumes(
    flusher: Callable[[], SteppedProcess], engine: Engine, client: Client
) -> None:
    gate = SqlGate(engine)
    products = client.cache("rows", **OPTIONS)
    writes = products.behind(lambda batch: save_rows(engine, gate, batch), gate=gate)
    writes.set("k", "old")
    worker = flusher()
    assert worker.read_line() == "saving"
    pause(worker.process.pid)
    writes.set("k", "new")
    assert writes.drain() == 0
    assert rows_of(engine) == {"k": "new"}
    worker.process.send_signal(signal.SIGCONT)
    worker.resume()
    assert [worker.read_line(), worker.read_line()] == ["refused", "done"]
    assert rows_of(engine) == {"k": "new"}
    assert products.peek("k").value == "new"
