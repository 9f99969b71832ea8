"""One attempt of a chain. It sends at most one stage, and never waits for a step."""

import dataclasses
from collections.abc import Sequence
from typing import Any, Final, NoReturn

from msgspec.structs import replace

from fencepost._core.iterables import batches, grouped
from fencepost._core.port import Port
from fencepost.errors import Refused
from fencepost.jobs import protocol
from fencepost.jobs.chains.adapter import Adapter, UnknownFields
from fencepost.jobs.chains.plan import MAX_UNPACKED_SIZE, Stage, Step, StepId, failure_id
from fencepost.jobs.chains.results import LostResult
from fencepost.jobs.chains.steps import READ_BATCH, Steps
from fencepost.jobs.encoding import record as records
from fencepost.jobs.encoding.chain import Link, Phase, Progress
from fencepost.jobs.encoding.record import TooLarge, UnknownTask, Unreadable, error_message
from fencepost.jobs.job import Cancel, JobFailed, Snooze
from fencepost.jobs.protocol import FINAL_STATES, MAX_BATCH_BYTES, NewJob, ms
from fencepost.jobs.scripts import JobStatus
from fencepost.observe.jobs import JobSent

RESULT_TTL: Final = 30 * 86_400.0
"""Seconds for which a step's result stays, unless its chain has passed it."""
MIN_WAIT: Final = 30.0
MAX_WAIT: Final = 300.0
"""A chain that nobody wakes snoozes for as long as it has waited, within these bounds.

The upper one counts from the due time of a delayed step, because its stage cannot succeed earlier.
"""
_MAX_RESULTS_FACTOR: Final = 8  # Stored results exceed their values by their exact copies.


class Run:
    """Advances a chain. Like a handler, it returns a result, or raises the outcome of its attempt.

    Args:
        io: The I/O port.
        adapter: Has the chain's queue, plan and job.
        progress: The stored position.
        deploy_wait: Seconds for which a stage may wait for a worker that can send it.
        is_burst: Whether the worker waits only because of unknown fields, as with any job.
        ended: A step whose end the poll that claimed the chain has stored, and its state.

    Attributes:
        progress: The position that the worker must save with the outcome.
        missing_result: Why the chain has succeeded without a result, if it has.
        sent_to: The queues that have got steps to run.
    """

    def __init__(
        self,
        io: Port,
        adapter: Adapter,
        progress: Progress,
        deploy_wait: float,
        is_burst: bool,
        ended: tuple[StepId, JobStatus] | None = None,
    ) -> None:
        self._io = io
        self._adapter = adapter
        self._home = adapter.home
        self._plan = adapter.plan
        self._job = adapter.job
        self._deploy_wait = deploy_wait
        self._is_burst = is_burst
        self._ended = ended
        self._now_ms = int(io.server_ms()) + self._home.skipped_ms
        self._steps = Steps(io, self._home.context, self._plan.histories)
        self.progress = progress
        self.missing_result = ""
        self.sent_to: set[str] = set()
        self._too_large = f"the results of its stage take more than {adapter.max_size} bytes"

    async def advance(self) -> bytes:
        """Return the chain's packed result.

        Raises:
            Snooze: The chain must run again.
            UnknownTask: Another worker may be able to send the stage.
            JobFailed: The chain is dead.
            Cancel: The chain is cancelled.
        """
        results: list[bytes] | None = None
        next_stage = self.progress.stage
        match self.progress.phase:
            case Phase.NEW:
                await self._start()
            case Phase.WAITING:
                results = await self._wait()
                next_stage += 1
            case Phase.FAILING:
                await self._fail()
            case Phase.FAILED:
                await self._resume()
        index = self._plan.first_with_steps(next_stage)
        if index > next_stage:
            results = []
        if index == len(self._plan.stages):
            return await self._finish(results or [])
        if index != self.progress.stage or self.progress.phase is Phase.NEW:
            self._update(stage=index, is_sent=False, phase=Phase.SENDING, since_ms=0, died_ms=0)
        is_new = await self._send_stage(results)
        # Steps that were sent before may have ended, and then nobody would wake the chain.
        raise Snooze(MIN_WAIT if is_new else 0)

    def _update(self, **changes: Any) -> None:
        self.progress = replace(self.progress, **changes)

    def _ids(self, index: int) -> list[StepId]:
        return self._plan.step_ids(self.progress.prefix, index)

    def _steps_of(self, index: int) -> dict[StepId, Step]:
        return self._plan.steps_of(self.progress.prefix, [index])

    async def _start(self) -> None:
        self._update(started_ms=self._now_ms, kept_ms=self._now_ms)
        await self._adapter.on_running(self.progress)

    async def _finish(self, results: Sequence[bytes]) -> bytes:
        last = self._plan.stages[-1] if self._plan.stages else Stage([], is_parallel=True)
        try:
            result = self._adapter.result_of(last, results)
        except Unreadable as error:  # As with any job, the work is done nevertheless.
            self.missing_result = error_message(error)
            result = self._adapter.missing_result(self.missing_result)
        await self._adapter.on_done(self.progress, result, self.missing_result)
        return result

    # -- Waiting

    async def _wait(self) -> list[bytes]:
        """Return the results of the current stage, if all of its steps have succeeded."""
        ids = self._ids(self.progress.stage)
        if self._ended and ids == [self._ended[0]]:
            states = [self._ended[1]]
        else:
            states = await self._read(ids, until_unfinished=True)
        if any(status.state not in FINAL_STATES for status in states):
            if self._now_ms - self.progress.kept_ms > ms(RESULT_TTL / 2):
                await self._keep_results()
            raise Snooze(self._wait_time(states))
        if failed := [n for n, status in enumerate(states) if status.state != "done"]:
            # No replay can run a cancelled step, so that one decides.
            first = min(failed, key=lambda n: states[n].state != "cancelled")
            task = self._plan.stages[self.progress.stage].steps[first].task
            others = f" in {len(failed)} steps" if failed[1:] else ""
            problem = f"failed{others}: {_describe(task, ids[first], states[first])}"
            self._decide_to_fail(problem, states[first])
        return [status.outcome for status in states]

    def _wait_time(self, states: Sequence[JobStatus]) -> float:
        waited = (self._now_ms - self.progress.since_ms) / 1000
        due_at = max((status.at for status in states if status.state == "due"), default=0)
        delay = max(due_at - self._io.server_ms() / 1000, 0)
        return min(max(waited, MIN_WAIT), delay + MAX_WAIT, RESULT_TTL / 4)

    async def _read(self, ids: list[StepId], *, until_unfinished: bool = False) -> list[JobStatus]:
        """Return the states of steps. The last ones are read first, because they usually end last."""
        states: list[JobStatus] = []
        room = _MAX_RESULTS_FACTOR * self._adapter.max_size
        for batch in batches(reversed(ids), READ_BATCH):
            found = await self._steps.states(batch)
            room -= sum(len(status.outcome) for status in found)
            if room < 0:
                found = [_without_result(status, self._too_large) for status in found]
            states += found
            if until_unfinished and any(status.state not in FINAL_STATES for status in found):
                break
        return states[::-1]

    async def _keep_results(self) -> None:
        """Renew the results that the chain needs, because a step can be delayed for any time."""
        needed = range(self.progress.first_needed, self.progress.stage + 1)
        steps = self._plan.steps_of(self.progress.prefix, needed)
        await self._steps.keep_results(dict.fromkeys(steps, RESULT_TTL))
        await self._adapter.on_running(self.progress)
        self._update(kept_ms=self._now_ms)

    # -- Sending

    async def _send_stage(self, results: list[bytes] | None) -> bool:
        """Send the current stage, and return whether all of its steps are new.

        ``results`` are those of the previous stage, if they have been read.
        """
        steps = self._steps_of(self.progress.stage)
        count = len(steps)
        if self.progress.failures:  # After a replay, the stage may have been sent before.
            steps = await self._replay_steps(steps)
        jobs = await self._build(steps, results)
        created = await self._add(steps, jobs)
        self._update(is_sent=True, phase=Phase.WAITING, since_ms=self._now_ms)
        return created == count

    async def _build(self, steps: dict[StepId, Step], results: list[bytes] | None) -> list[NewJob]:
        """Return the jobs of all steps, so that nothing is sent if one of them is refused."""
        needs_previous = any(step.previous for step in steps.values())
        if needs_previous and results is None:
            states = await self._read(self._ids(self.progress.stage - 1))
            if any(status.state != "done" for status in states):
                self._decide_to_fail("cannot be sent: the results of the previous stage are gone")
            results = [status.outcome for status in states]
        try:
            previous = self._previous(results or []) if needs_previous else None
            return await self._jobs(steps, previous)
        except (Refused, Unreadable) as error:
            self._update(since_ms=self.progress.since_ms or self._now_ms)
            if self._now_ms - self.progress.since_ms < ms(self._wait_for_other_workers(error)):
                raise UnknownTask(error_message(error)) from None
            self._decide_to_fail(f"cannot be sent with PREVIOUS: {error_message(error)}")

    def _wait_for_other_workers(self, error: Exception) -> float:
        """Return the seconds for which a stage is left to workers that may have newer code."""
        if isinstance(error, LostResult | TooLarge):
            return 0
        return 0 if self._is_burst and not isinstance(error, UnknownFields) else self._deploy_wait

    def _previous(self, results: list[bytes]) -> Any:
        if records.pack_missing_value(self._too_large) in results:
            raise TooLarge(f"{self._too_large}; return keys instead of data, or raise max_body")
        stage = self._plan.stages[self.progress.stage - 1]
        values = []
        for step, result in zip(stage.steps, results, strict=True):
            try:
                values.append(self._adapter.value_of(step, result))
            except UnknownTask:
                raise
            except Exception as error:  # An application's validator may raise anything.
                problem = f"a step of task {step.task!r} succeeded, but {error_message(error)}"
                if not self.progress.is_sent:
                    problem += ". A replay runs that step again if its result is still unreadable"
                kind = LostResult if isinstance(error, LostResult) else Unreadable
                raise kind(problem) from None
        return values if stage.is_parallel else values[0]

    async def _jobs(self, steps: dict[StepId, Step], previous: Any) -> list[NewJob]:
        sizes = self._plan.sizes(self.progress.stage)
        link = Link(self._home.name, self._job.stored, sizes, self.progress.is_named)
        jobs = []
        size = 0
        pause_at = MAX_BATCH_BYTES
        for (_, id), step in steps.items():
            record = self._adapter.with_previous(step, previous) if step.previous else step.record
            jobs.append(_new_job(id, step, records.with_metadata(record, chain=link)))
            size += len(record)
            if size > MAX_UNPACKED_SIZE:
                raise TooLarge(f"its steps take over {MAX_UNPACKED_SIZE} bytes; pass a key instead")
            if size > pause_at:  # The worker's other jobs share this event loop.
                pause_at = size + MAX_BATCH_BYTES
                await self._io.sleep(0)
        return jobs

    async def _add(self, steps: dict[StepId, Step], jobs: Sequence[NewJob]) -> int:
        """Add the jobs that have neither a record nor a result, and return their number."""
        created = 0
        listener = self._home.client._hook.listener
        for name, of_queue in grouped(zip((id.queue for id in steps), jobs, strict=True)).items():
            self.sent_to.add(name)
            # The poll that acknowledges this attempt claims a single step, or wakes another worker.
            wakes = name != self._home.name or len(jobs) > 1
            for batch in protocol.job_batches(of_queue):
                self._job.check()
                call = protocol.add_call(self._steps.queue(name), batch, again=True, wakes=wakes)
                for verdict, id in protocol.verdicts(batch, await self._io.run(call)):
                    created += verdict == "created"
                    if listener is not None and verdict == "created":
                        listener(JobSent(name, steps[StepId(name, id)].task, id, verdict))
        return created

    # -- Failures and replays

    def _decide_to_fail(self, problem: str, step: JobStatus | None = None) -> NoReturn:
        """Save the decision first, so that only the current claim can cause ``on_failure``."""
        self._update(
            phase=Phase.FAILING,
            reason=f"{self._plan.position(self.progress.stage)} {problem}",
            traceback=step.counts.traceback if step else "",
            is_cancelled=step is not None and step.state == "cancelled",
        )
        raise Snooze(0)

    async def _fail(self) -> NoReturn:
        progress = self.progress
        if step := self._plan.on_failure:
            id = failure_id(progress.prefix, progress.failures)
            await self._add({StepId(step.queue, id): step}, [_new_job(id, step, step.record)])
        reason = progress.reason
        error = Cancel(reason) if progress.is_cancelled else JobFailed(reason, state="dead")
        await self._adapter.on_failed(progress, error)
        self._update(phase=Phase.FAILED, failures=progress.failures + 1)
        raise error

    async def _resume(self) -> NoReturn:
        """Save which deaths the replay covers, so that a repeated attempt replays no step twice."""
        states = await self._read(self._ids(self.progress.stage))
        deaths = [_died_ms(status) for status in states if status.state == "dead"]
        self._update(phase=Phase.SENDING, since_ms=0, reason="", traceback="")
        self._update(died_ms=max(deaths, default=0), started_ms=self._now_ms)
        if not self.progress.is_sent and await self._delete_unreadable_results():
            self._update(stage=self.progress.stage - 1, is_sent=True)
        await self._keep_results()
        raise Snooze(0)

    async def _delete_unreadable_results(self) -> bool:
        """Delete the results that cannot become ``PREVIOUS``, and return whether any are missing.

        The chain saves its return to their stage before it sends a step, so this can be repeated.
        """
        if not any(step.previous for step in self._steps_of(self.progress.stage).values()):
            return False
        steps = self._steps_of(self.progress.stage - 1)
        are_missing = False
        for batch in batches(steps, READ_BATCH):
            states = zip(batch, await self._steps.states(batch), strict=True)
            if ids := [id for id, status in states if self._must_run_again(steps[id], status)]:
                self._job.check()
                await self._steps.delete_results(ids)
                are_missing = True
        return are_missing

    def _must_run_again(self, step: Step, status: JobStatus) -> bool:
        if status.state != "done":
            return True
        try:
            self._adapter.value_of(step, status.outcome)
        except UnknownTask:  # A worker that has the task can read the result.
            return False
        except Exception:  # An application's validator may raise anything.
            return True
        return False

    async def _replay_steps(self, steps: dict[StepId, Step]) -> dict[StepId, Step]:
        """Replay the dead steps that the chain's replay covers, and return the missing steps."""
        states = dict(zip(steps, await self._read([*steps]), strict=True))
        dead = grouped(
            (queue, protocol.if_died_at(id, _died_ms(status)))
            for (queue, id), status in states.items()
            if status.state == "dead" and _died_ms(status) <= self.progress.died_ms
        )
        for name, jobs in dead.items():
            self._job.check()
            self.sent_to.add(name)
            await protocol.replay(self._io, self._steps.queue(name), jobs)
        return {id: step for id, step in steps.items() if states[id].state == "gone"}


def _new_job(id: str, step: Step, record: bytes) -> NewJob:
    return NewJob(id, step.when, records.with_result_ttl(record, RESULT_TTL))


def _died_ms(status: JobStatus) -> int:
    return round(status.at * 1000)


def _without_result(status: JobStatus, reason: str) -> JobStatus:
    if status.state != "done":
        return status
    return dataclasses.replace(status, outcome=records.pack_missing_value(reason))


def _describe(task: str, step: StepId, status: JobStatus) -> str:
    subject = f"step {step.id} of task {task!r} in queue {step.queue!r}"
    if status.state == "dead":
        return f"{subject} is dead: {status.counts.reason}"
    if status.state == "cancelled":
        return f"{subject} was cancelled: {status.outcome.decode(errors='replace') or 'by request'}"
    return f"{subject} is gone, because it was purged, discarded or lost"
