"""Explore two relays and a worker, with crashes, lost replies and an advancing clock.

Each row must be enqueued exactly once. Each guard has a mutant, which the explorer must catch.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from fencepost._core.keys import job_keys
from fencepost._core.script import Script, read_contract
from fencepost.jobs.outbox import protocol
from fencepost.jobs.outbox.protocol import MAX_READ_AGE, SCRIPTS, RelayScripts, Row
from fencepost.jobs.protocol import QueueContext
from fencepost.testing import (
    Cell,
    Faults,
    Report,
    Scenario,
    ScratchServer,
    SimPort,
    View,
    explore,
    tick,
)
from support.explore import mutate

QUEUE = QueueContext("mail", job_keys("t", "mail"))
RECORD = b"1 20000 5 3 - - 0\n\x92\xa7welcome\x91\x07"
# A worker that completes one ready job in a single step.
RUNS = """-- runs: pop one ready job and complete it.
-- KEYS   ready, bodies
-- ->     n   the number of completed jobs
local ready, bodies = KEYS[1], KEYS[2]

local popped = redis.call('ZPOPMIN', ready)
if #popped == 0 then return 0 end
return redis.call('HDEL', bodies, popped[1])
"""
RUN = Script(read_contract(RUNS), RUNS, int)


class Outbox:
    """A model of the outbox table. Each call is one transaction."""

    def __init__(self, rows: int) -> None:
        self.total = rows
        self.rows = Cell(tuple(range(rows)))
        self.added = Cell(())  # the ids that were created, in order

    def read(self, maximum: int, excluded: Any = (), after: int = 0) -> list[Row]:
        return [
            Row(n, f"id{n}", "t", "mail", "+0", False, RECORD, 0, 0)
            for n in self.rows.state[:maximum]
        ]

    def delete(self, rows: Sequence[Row]) -> None:
        numbers = [row.number for row in rows]
        self.rows.state = tuple(n for n in self.rows.state if n not in numbers)

    def record_reply(self, actor: str, call: Any, codes: str | None) -> None:
        ids = [call.args[n] for n in range(4, len(call.args), 8)]
        created = [id for id, code in zip(ids, codes or "", strict=False) if code == "C"]
        self.added.state = (*self.added.state, *created)

    # -- Invariants

    def once(self, view: View) -> str | None:
        added = self.added.state
        return f"added twice: {added}" if len(set(added)) < len(added) else None

    def kept(self, view: View) -> str | None:
        """Check after recovery that every job was added and that no row remains."""
        if self.rows.state:
            return f"rows are left: {self.rows.state}"
        body = view.keys.get(QUEUE.keys.bodies)
        delivered = {*self.added.state, *(body.value if body else ())}
        return None if len(delivered) == self.total else "a job was lost"


async def relay(io: SimPort, store: Outbox, limit: int, scripts: RelayScripts) -> int:
    rows, deadline_ms = await protocol.read(io, store, limit)
    return await protocol.deliver(io, store, rows, deadline_ms, scripts)


def explore_relays(
    scratch: ScratchServer,
    scripts: RelayScripts = SCRIPTS,
    work: Any = relay,
    rows: int = 1,
    ticks: int = 2,
    **options: Any,
) -> Report:
    outbox = Outbox(rows)

    async def relays(io: SimPort) -> int:
        return await work(io, outbox, 10, scripts)

    async def worker(io: SimPort) -> None:
        for _ in range(2):
            await io.run(RUN((QUEUE.keys.ready, QUEUE.keys.bodies)))

    scenario = Scenario(
        actors={"a": relays, "b": relays, "w": worker},
        environment={"x": tick(int(MAX_READ_AGE * 1500), ticks)} if ticks else {},
        cells=[outbox.rows, outbox.added],
        crashes=frozenset({"a", "b"}),
        invariant=outbox.once,
        heal=relays,
        healed=lambda view: outbox.once(view) or outbox.kept(view),
        observe={"relay": outbox.record_reply},
        **options,
    )
    return explore(scenario, server=scratch, limit=400_000)


def test_row_is_added_once_despite_crashes(scratch: ScratchServer) -> None:
    report = explore_relays(scratch)
    report.check()
    assert report.complete
    assert report.states > 500


def test_row_is_added_once_despite_lost_replies(scratch: ScratchServer) -> None:
    report = explore_relays(scratch, ticks=1, faults=Faults(times=1))
    report.check()
    assert report.complete


def test_relays_deliver_each_of_two_rows_once(scratch: ScratchServer) -> None:
    report = explore_relays(scratch, rows=2, ticks=1)
    report.check()
    assert report.complete


@pytest.mark.parametrize(
    ("verb", "old", "new"),
    [
        # A slow relay sends a row whose deduplication entry has expired.
        ("relay", "if now_ms > until_ms then return {'LATE'} end\n", ""),
        # A relay dies before the deletion, and the next one repeats the finished job.
        ("relay", "digits(now_ms + keep_ms)", "digits(now_ms)"),
        # The entry expires at the deletion, while another relay still holds the row.
        ("expire_rows", "digits(now_ms + keep_ms)", "digits(now_ms)"),
    ],
)
def test_each_guard_is_necessary(scratch: ScratchServer, verb: str, old: str, new: str) -> None:
    report = explore_relays(scratch, mutate(SCRIPTS, verb, old, new))
    assert report.finding is not None, "the guard is not missed"
    assert "added twice" in report.finding.message


async def deletes_first(io: Any, store: Any, maximum: int, scripts: Any) -> int:
    """A faulty relay that deletes rows before it enqueues them."""
    rows = await io.call(store.read, maximum)
    if not rows:
        return 0
    await io.call(store.delete, rows)
    keys = QUEUE.keys
    args: list[Any] = [250, 10**15, 0]
    for row in rows:
        args += row.script_args
    await io.run(scripts.relay(keys.enqueue, args))
    return len(rows)


def test_deleting_first_loses_jobs(scratch: ScratchServer) -> None:
    report = explore_relays(scratch, work=deletes_first, ticks=0)
    assert report.finding is not None
    assert "lost" in report.finding.message


def test_rows_are_remembered_far_longer_than_a_relay_may_hold_them() -> None:
    assert protocol.ROW_TTL > 100 * MAX_READ_AGE
