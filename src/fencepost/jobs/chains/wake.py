"""Make a chain due when one of its stages has ended."""

from typing import Final

from fencepost._core.backoff import Backoff
from fencepost._core.port import Port
from fencepost.jobs import protocol
from fencepost.jobs.chains.plan import StageIds
from fencepost.jobs.chains.steps import read_chain
from fencepost.jobs.encoding.chain import Link
from fencepost.jobs.protocol import FINAL_STATES, QueueContext

ATTEMPT_WAIT: Final = 1.0
"""Seconds to wait for the end of a chain's attempt. After that, its worker may have died."""
ATTEMPT_POLL: Final = Backoff(0.002, 0.1)


async def wake(io: Port, queue: QueueContext, link: Link, stage: StageIds) -> bool:
    """Make a chain due, and return whether it was waiting.

    A running chain may have read the states too early, so this waits until it has snoozed.
    """
    deadline = io.now() + ATTEMPT_WAIT
    if link.is_named:  # A later job with this id must keep its delay.
        _, progress = await read_chain(io, queue, link.id)
        if progress is None or not stage.prefix.startswith(progress.prefix):
            return False
    tries = 0
    while not await protocol.move(io, queue, link.id, "+0"):
        state = (await protocol.status(io, queue, link.id)).state
        if state in FINAL_STATES or io.now() >= deadline:
            return False
        if state == "running":
            await io.sleep(ATTEMPT_POLL.delay(tries, io.chance()))
            tries += 1
    return True
