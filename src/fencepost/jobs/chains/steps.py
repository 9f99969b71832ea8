"""Read and change the jobs of a chain, which may be in any queue of its namespace."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from fencepost._core import commands
from fencepost._core.iterables import batches, grouped
from fencepost._core.keys import job_keys
from fencepost._core.port import Port
from fencepost.jobs import protocol
from fencepost.jobs.chains.plan import Plan, StageIds, StepId
from fencepost.jobs.encoding.chain import Progress
from fencepost.jobs.encoding.record import Unreadable, expiry_of, unpack_for_display
from fencepost.jobs.protocol import FINAL_STATES, MAX_BATCH, QueueContext, ms
from fencepost.jobs.scripts import JobStatus, ended_status

READ_BATCH: Final = 100
"""The number of steps whose states are read at once. Each of them can have a large result."""


class Steps:
    """The I/O of one chain.

    Args:
        io: The I/O port.
        home: Any queue of the chain's namespace.
        histories: The option ``history`` of the other queues.
    """

    def __init__(
        self, io: Port, home: QueueContext, histories: Mapping[str, int] | None = None
    ) -> None:
        self._io = io
        self._home = home
        self._histories = histories or {}
        self._queues = {home.name: home}

    def queue(self, name: str) -> QueueContext:
        """Return the context of a queue."""
        if name not in self._queues:
            keys, history = job_keys(self._home.namespace, name), self._histories.get(name, 0)
            self._queues[name] = replace(self._home, name=name, keys=keys, history=history)
        return self._queues[name]

    async def states(self, steps: Sequence[StepId]) -> list[JobStatus]:
        """Return the states of up to ``READ_BATCH`` steps."""
        # No step is added while it has a result, so a result proves its end.
        keys = self._result_keys(steps)
        pages = await self._io.all([commands.mget(each) for each in keys.values()])
        results = {queue: iter(page) for queue, page in zip(keys, pages, strict=True)}
        stored = {step: next(results[step.queue]) for step in steps}
        others = iter(await self._statuses([step for step in steps if not stored[step]]))
        return [ended_status(result) if result else next(others) for result in stored.values()]

    async def count_pending(self, stage: StageIds, stop: int) -> int:
        """Return the number that follows the last unfinished step below ``stop``, or 0.

        The last steps usually end last. The batches grow, so the cost follows the ended steps that
        this passes. A caller that continues from the result therefore passes each of them once.
        A step that is gone counts as unfinished, because its chain may still be sending the stage.
        """
        size = 1
        while stop:
            start = max(stop - size, 0)
            steps = stage.between(start, stop)
            if size == 1 or not await self._have_results(steps):
                for number, status in reversed([*enumerate(await self._statuses(steps), start)]):
                    if status.state == "gone" or status.state not in FINAL_STATES:
                        return number + 1
            stop = start
            size = min(4 * size, MAX_BATCH)
        return 0

    async def keep_results(self, ttls: Mapping[StepId, float]) -> None:
        """Set the TTL of the results that exist, in seconds."""
        for batch in batches(ttls.items(), MAX_BATCH):
            calls = [commands.raw("PEXPIRE", self._result_key(id), ms(ttl)) for id, ttl in batch]
            await self._io.all(calls)

    async def delete_results(self, steps: Sequence[StepId]) -> None:
        """Delete the results of up to ``READ_BATCH`` steps, so that they can be sent again."""
        keys = self._result_keys(steps)
        await self._io.all([commands.raw("DEL", *each) for each in keys.values()])

    async def cancel(self, steps: Sequence[StepId], running: bool) -> None:
        """Cancel the waiting steps, and with ``running`` the running ones. Dead steps stay."""
        for batch in batches(steps, protocol.CANCEL_BATCH):
            calls = [
                protocol.cancel_call(self.queue(queue), id, running, keep_dead=True)
                for queue, id in batch
            ]
            await self._io.all(calls)

    async def _statuses(self, steps: Sequence[StepId]) -> list[JobStatus]:
        calls = [protocol.status_call(self.queue(queue), id) for queue, id in steps]
        return await self._io.all(calls) if calls else []

    async def _have_results(self, steps: Sequence[StepId]) -> bool:
        calls = [commands.read("EXISTS", *keys) for keys in self._result_keys(steps).values()]
        return sum(await self._io.all(calls)) == len(steps)

    def _result_keys(self, steps: Iterable[StepId]) -> dict[str, list[str]]:
        """Return the keys by queue, because each queue has its own cluster slot."""
        return grouped((step.queue, self._result_key(step)) for step in steps)

    def _result_key(self, step: StepId) -> str:
        return self.queue(step.queue).keys.result(step.id)


async def expiring_steps(io: Port, queue: QueueContext, progress: Progress) -> list[bytes]:
    """Return the records of the steps that a dead chain's replay would run, and that can expire."""
    try:
        plan = Plan.of(progress)
    except Unreadable:  # A damaged plan names no steps.
        return []
    steps = Steps(io, queue)
    planned = plan.steps_of(progress.prefix, [progress.stage])
    found = []
    for batch in batches([id for id in planned if expiry_of(planned[id].record)], READ_BATCH):
        states = await steps.states(batch)
        reads = [commands.read("HGET", steps.queue(name).keys.bodies, id) for name, id in batch]
        for id, status, record in zip(batch, states, await io.all(reads), strict=True):
            if status.state in ("dead", "gone"):
                found.append(record or planned[id].record)
    return found


async def read_chain(io: Port, queue: QueueContext, id: str) -> tuple[bytes, Progress | None]:
    """Return the record of a job, if it has one, and its progress if it is a chain."""
    record = await io.run(commands.read("HGET", queue.keys.bodies, id)) or b""
    metadata = unpack_for_display(record).metadata
    return record, metadata.chain if metadata and isinstance(metadata.chain, Progress) else None
