"""Run the attempts of chains, and wake a chain when its stage has ended.

An attempt only talks to the server, so it runs on the worker's event loop, outside the middleware and
the child processes. The work after an acknowledgement runs in the background, so that another queue's
server cannot stall the polls. If that work is lost, a chain wakes later, or results stay longer.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from fencepost._core.port import Port
from fencepost.errors import FencepostError, LeaseLost
from fencepost.jobs import protocol
from fencepost.jobs.base import QueueBase
from fencepost.jobs.chains.adapter import Adapter
from fencepost.jobs.chains.cancel import cancel_steps
from fencepost.jobs.chains.plan import Plan, StageIds, StepId
from fencepost.jobs.chains.run import Run
from fencepost.jobs.chains.steps import Steps
from fencepost.jobs.chains.wake import wake
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.chain import Link, Progress
from fencepost.jobs.encoding.record import UnknownTask, Unreadable, error_message
from fencepost.jobs.job import Cancel, Job, JobFailed, Snooze
from fencepost.jobs.protocol import Ack
from fencepost.jobs.scripts import JobStatus, PollResult
from fencepost.jobs.verdicts import ENDINGS, Verdict
from fencepost.jobs.worker.execution import Executor
from fencepost.jobs.worker.outcome import Outcome
from fencepost.jobs.worker.reporting import Reporter

OUTAGE_DELAY: Final = 1.0
ERROR_DELAY: Final = 5.0
_MAX_STAGES: Final = 10_000


@dataclass(frozen=True, slots=True)
class _Attempt:
    """An attempt of a chain, with its stored position and the TTL of each result that it has passed."""

    job: Job
    progress: Progress
    passed: Mapping[StepId, float] = field(default_factory=dict)


class Owner(Protocol):
    """The worker loop, as its chains see it."""

    burst: bool
    stop_requested: bool
    reporter: Reporter

    @property
    def port(self) -> Port:
        """The I/O interface of the worker's own connection."""

    def wake(self) -> None:
        """Poll soon."""


class Chains:
    """The chains and steps of one worker.

    Attributes:
        awaited: The steps and the chains that have yet to be acknowledged, by epoch.
        background: The tasks that follow acknowledgements.
        woken_queues: The queues in which a step or a chain has become due through this worker.
    """

    def __init__(self, owner: Owner, queue: QueueBase, executor: Executor) -> None:
        self._owner = owner
        self._queue = queue.binding
        self._tasks = queue.tasks
        self._executor = executor
        self.awaited: dict[int, Link | _Attempt] = {}
        self.background: set[asyncio.Task[None]] = set()
        self.woken_queues: set[str] = set()
        self._checking: set[StageIds] = set()
        self._changed: set[StageIds] = set()
        self._pending: dict[StageIds, int] = {}  # The steps from this number on have ended.
        self._ended: dict[str, tuple[StepId, JobStatus]] = {}  # For the chains of the last poll.

    def before_poll(self, acks: Sequence[Ack]) -> None:
        """Wake a chain just before the poll that ends its only step, so that this poll claims it.

        That saves two round trips per stage. If the poll does not claim the chain, it is woken again.
        """
        for ack in acks:
            link = self.awaited.get(ack.epoch)
            if isinstance(link, Link) and ack.verdict == Verdict.DONE and self._is_direct(link):
                io, queue = self._owner.port, self._queue.context
                self._spawn(functools.partial(protocol.move, io, queue, link.id, "+0", wakes=False))

    def after_poll(self, acks: Sequence[Ack], reply: PollResult) -> None:
        """Start the work that has waited for these acknowledgements."""
        claimed = {claim.id for claim in reply.claims}
        self._ended.clear()
        for ack, is_applied in zip(acks, reply.applied, strict=True):
            match self.awaited.pop(ack.epoch, None) if ack.verdict != Verdict.AMENDED else None:
                case _Attempt() as attempt:
                    self._after_chain(attempt, is_applied)
                case Link() as link if is_applied and ack.verdict in ENDINGS:
                    self._after_step(link, ack, claimed)
                case Link() as link if is_applied:
                    self._spawn(functools.partial(self._cancel_with_chain, link, ack.id))

    async def close(self) -> None:
        """Stop the background work."""
        for task in self.background:
            task.cancel()
        if self.background:
            await asyncio.wait(self.background)

    def _spawn(self, work: Callable[[], Awaitable[object]]) -> None:
        """Start work at once, so that its first request precedes the caller's next one."""

        async def run() -> None:
            with contextlib.suppress(FencepostError):
                await work()

        task = asyncio.Task(
            run(), loop=asyncio.get_running_loop(), name="fencepost-jobs-chain", eager_start=True
        )
        self.background.add(task)
        task.add_done_callback(self._on_background_end)

    def _on_background_end(self, task: asyncio.Task[None]) -> None:
        self.background.discard(task)
        if self._owner.burst or self._owner.stop_requested:  # The loop waits for this to end.
            self._owner.wake()

    # -- Chains

    async def run(self, job: Job, progress: Progress, deploy_wait: float) -> Outcome:
        """Run one attempt of a chain, or raise ``Unreadable``."""
        plan = Plan.of(progress)
        adapter_type = self._tasks.django_adapter if plan.django_call else Adapter
        if adapter_type is None:
            raise Unreadable("this worker cannot run a chain of Django's tasks")
        adapter = adapter_type(self._queue, plan, job, self._executor.in_thread)
        ended = self._ended.pop(job.stored, None)
        run = Run(self._owner.port, adapter, progress, deploy_wait, self._owner.burst, ended)
        # An interrupted attempt saves nothing, and so passes no stage.
        self.awaited[job.fence] = _Attempt(job, progress)
        outcome = await self._advance(job, run)
        self.woken_queues |= run.sent_to
        stop = len(plan.stages) if outcome.verdict == Verdict.DONE else run.progress.first_needed
        passed = plan.steps_of(progress.prefix, range(progress.first_needed, stop))
        ttls = {id: step.result_ttl for id, step in passed.items()}
        self.awaited[job.fence] = _Attempt(job, progress, ttls)
        if run.progress != progress and outcome.name not in ("done", "cancelled"):
            record = records.with_arguments(job.record, plan.describe(run.progress.stage))
            outcome.result = records.with_metadata(record, chain=run.progress)
        return outcome

    async def _advance(self, job: Job, run: Run) -> Outcome:
        stored = run.progress
        try:
            result = await run.advance()
        except Snooze as snooze:
            return Outcome("snoozed", Verdict.SNOOZED, delay=snooze.after)
        except Cancel as error:
            return Outcome("cancelled", Verdict.CANCELLED, str(error))
        except JobFailed as error:
            return Outcome("dead", Verdict.DEAD, f"JobFailed: {error}", traceback=stored.traceback)
        except UnknownTask as error:
            return self._postpone(job, error)
        except FencepostError as error:
            run.progress = stored  # The next attempt repeats this one.
            if isinstance(error, LeaseLost):
                return Outcome("returned", Verdict.RETURNED)
            return self._postpone(job, error)
        return Outcome("done", Verdict.DONE, run.missing_result, result=result)

    def _postpone(self, job: Job, error: Exception) -> Outcome:
        """A chain has no retries to use up, and a newer chain of its key must not replace it."""
        reason = error_message(error)
        self._owner.reporter.log.warning("chain %s is postponed: %s", job.id, reason)
        if isinstance(error, FencepostError) and protocol.is_transient(error):
            return Outcome("snoozed", Verdict.SNOOZED, delay=OUTAGE_DELAY)
        return Outcome("returned", Verdict.DEFERRED, reason, ERROR_DELAY)

    def _after_chain(self, attempt: _Attempt, is_applied: bool) -> None:
        """Let the results expire that a chain has passed. Until now, it could have needed them."""
        if not is_applied:
            self._spawn(functools.partial(self._undo_if_cancelled, attempt.job, attempt.progress))
        elif attempt.passed:
            steps = Steps(self._owner.port, self._queue.context)
            self._spawn(functools.partial(steps.keep_results, attempt.passed))

    async def _undo_if_cancelled(self, job: Job, progress: Progress) -> None:
        """Cancel the steps that an attempt may have sent after its chain was cancelled."""
        io, queue = self._owner.port, self._queue.context
        if (await protocol.status(io, queue, job.stored)).state == "cancelled":
            await cancel_steps(io, queue, progress, running=False)

    # -- Steps

    def _is_direct(self, link: Link) -> bool:
        """Return whether a step is alone in its stage, and this worker can claim its chain."""
        return (
            link.sizes == ((self._queue.name, 1),)
            and link.queue == self._queue.name
            and not link.is_named
        )

    async def _cancel_with_chain(self, link: Link, id: str) -> None:
        """Cancel a step that waits again, if its chain was cancelled while the step was running."""
        io = self._owner.port
        steps = Steps(io, self._queue.context)
        status = await protocol.status(io, steps.queue(link.queue), link.id)
        # With a reason, one of its steps has ended the chain. An operator may then replay another.
        if status.state == "cancelled" and not status.outcome:
            await steps.cancel([StepId(self._queue.name, id)], running=False)

    def _after_step(self, link: Link, ack: Ack, claimed: set[str]) -> None:
        if link.queue == self._queue.name and link.id in claimed:  # The chain will see this end.
            if ack.verdict == Verdict.DONE and isinstance(ack.text, bytes):
                status = JobStatus("done", outcome=ack.text)
                self._ended[link.id] = StepId(link.queue, ack.id), status
            return
        stage = StageIds.of_step(ack.id, link)
        self._changed.add(stage)
        if stage not in self._checking:
            self._checking.add(stage)
            self._spawn(functools.partial(self._wake_if_ended, link, stage))

    async def _wake_if_ended(self, link: Link, stage: StageIds) -> None:
        """Each attempt of a chain fetches its whole plan, so wake it only when the stage has ended."""
        steps = Steps(self._owner.port, self._queue.context)
        try:
            has_ended = len(stage) == 1 or await self._has_ended(steps, stage)
        finally:
            self._checking.discard(stage)
            self._changed.discard(stage)
        if has_ended and await wake(self._owner.port, steps.queue(link.queue), link, stage):
            self.woken_queues.add(link.queue)
            self._owner.wake()

    async def _has_ended(self, steps: Steps, stage: StageIds) -> bool:
        pending = self._pending.pop(stage, len(stage))
        while pending and stage in self._changed:
            self._changed.discard(stage)
            pending = await steps.count_pending(stage, pending)
        if pending:
            if len(self._pending) >= _MAX_STAGES:  # Other workers have finished most of these.
                self._pending.clear()
            self._pending[stage] = pending
        return not pending
