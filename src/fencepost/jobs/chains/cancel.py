"""Cancel a job, which may be a chain."""

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.jobs import protocol
from fencepost.jobs.chains.plan import Plan, StageIds, StepId
from fencepost.jobs.chains.steps import Steps, read_chain
from fencepost.jobs.chains.wake import ATTEMPT_POLL, ATTEMPT_WAIT
from fencepost.jobs.encoding.chain import Progress
from fencepost.jobs.encoding.record import Unreadable, record_digest
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.scripts import CANCELLED_CHAIN, CancelResult

_STOPPABLE_FOR: Final = 30 * 86_400.0
"""Seconds for which the result of a cancelled chain stays, if it names steps that are running."""


async def cancel(
    io: Port,
    queue: QueueContext,
    id: str,
    running: bool,
    timeout: float = math.inf,
    keep_dead: bool = False,
    digest: str = "",
) -> CancelResult:
    """Do what ``protocol.cancel`` does, and cancel the steps of a chain with it.

    The chain goes first, because it would take a cancelled step for a failure.
    """
    result = await protocol.cancel(io, queue, id, running, timeout, keep_dead, digest)
    if result is not None:
        return result
    deadline = io.now() + ATTEMPT_WAIT
    tries = 0
    while True:
        record, progress = await read_chain(io, queue, id)
        if not record and running and not digest:
            return await _stop_remaining_steps(io, queue, id)
        current = record_digest(record)
        # The record changes with each stage. Only an id that can be reused may mean another chain.
        if not record or (digest not in ("", current) and (not progress or progress.is_named)):
            return CancelResult.GONE
        # An attempt may be sending a stage, so let it end first.
        is_late = io.now() >= deadline
        stages = open_stages(progress) if progress else []
        encoded = msgspec.msgpack.encode(stages)
        result = await protocol.cancel(
            io, queue, id, running and is_late, timeout, keep_dead, current, encoded
        )
        if result and CancelResult.RUNNING in await cancel_steps(io, queue, stages, running):
            await Steps(io, queue).keep_results({StepId(queue.name, id): _STOPPABLE_FOR})
        if result is not None and (result or is_late):
            return result
        await io.sleep(ATTEMPT_POLL.delay(tries, io.chance()))
        tries += 1


def open_stages(progress: Progress) -> list[StageIds]:
    """Return the stages that may have unfinished steps. An interrupted attempt may have sent one."""
    try:
        plan = Plan.of(progress)
    except Unreadable:  # A damaged plan names no steps.
        return []
    indexes = (progress.stage, plan.first_with_steps(progress.stage + 1))
    return [plan.stage_ids(progress.prefix, n) for n in indexes if n < len(plan.stages)]


async def cancel_steps(
    io: Port, queue: QueueContext, stages: Iterable[StageIds], running: bool
) -> set[CancelResult | None]:
    """Cancel the steps of a cancelled chain, and return their distinct results."""
    ids = [id for stage in stages for id in stage.between(0, len(stage))]
    return await Steps(io, queue).cancel(ids, running)


async def _stop_remaining_steps(io: Port, queue: QueueContext, id: str) -> CancelResult:
    """Stop the steps that an earlier cancellation of their chain has left running."""
    stored = await io.run(commands.get(queue.keys.result(id))) or b""
    if not stored.startswith(CANCELLED_CHAIN):
        return CancelResult.GONE
    stages = msgspec.msgpack.decode(stored.removeprefix(CANCELLED_CHAIN), type=list[StageIds])
    results = await cancel_steps(io, queue, stages, running=True)
    return CancelResult.STOPPED if any(results) else CancelResult.GONE
