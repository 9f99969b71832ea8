"""Cancel a job, which may be a chain."""

import contextlib
import math

from fencepost._core.port import Port
from fencepost.jobs import protocol
from fencepost.jobs.chains.plan import Plan
from fencepost.jobs.chains.steps import Steps, read_chain
from fencepost.jobs.chains.wake import ATTEMPT_POLL, ATTEMPT_WAIT
from fencepost.jobs.encoding.chain import Progress
from fencepost.jobs.encoding.record import Unreadable, record_digest
from fencepost.jobs.protocol import QueueContext
from fencepost.jobs.scripts import CancelResult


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
        current = record_digest(record)
        # The record changes with each stage. Only an id that can be reused may mean another chain.
        if not record or (digest not in ("", current) and (not progress or progress.is_named)):
            return CancelResult.GONE
        # An attempt may be sending a stage, so let it end first.
        is_late = io.now() >= deadline
        result = await protocol.cancel(
            io, queue, id, running and is_late, timeout, keep_dead, current, is_chain=True
        )
        if result and progress:
            await cancel_steps(io, queue, progress, running)
        if result is not None and (result or is_late):
            return result
        await io.sleep(ATTEMPT_POLL.delay(tries, io.chance()))
        tries += 1


async def cancel_steps(io: Port, queue: QueueContext, progress: Progress, running: bool) -> None:
    """Cancel the steps of a cancelled chain. An interrupted attempt may have sent one more stage."""
    with contextlib.suppress(Unreadable):  # A damaged plan names no steps.
        plan = Plan.of(progress)
        stages = (progress.stage, plan.first_with_steps(progress.stage + 1))
        await Steps(io, queue).cancel([*plan.steps_of(progress.prefix, stages)], running)
