"""Pass the JSON results of Django's tasks through a chain, and keep the chain's own ``TaskResult``.

None of this imports a step's task, so the chain's worker need not know it.
"""

import functools
import json
import os
import socket
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from fencepost.integrations.django.outages import Guard
from fencepost.integrations.django.tasks import records
from fencepost.integrations.django.tasks.framework import signals
from fencepost.integrations.django.tasks.records import UNFINISHED_TTL, Attempt, Record, TaskCall
from fencepost.integrations.django.tasks.runner import log, reporting, restoring_schemas
from fencepost.jobs import Job, JobFailed
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.chains.adapter import Adapter, InThread
from fencepost.jobs.chains.plan import Plan, Stage, Step
from fencepost.jobs.chains.results import plain_value
from fencepost.jobs.encoding.chain import Progress, with_value
from fencepost.jobs.encoding.record import unpack, with_call


def call_of(plan: Plan) -> TaskCall:
    """Return the call that stands for a chain of Django's tasks."""
    return msgspec.json.decode(plan.django_call, type=TaskCall)


class DjangoAdapter(Adapter):
    """Counts the time from a chain's start or replay to its end as one attempt."""

    def __init__(
        self,
        guard: Guard,
        sender: type,
        home: QueueBinding,
        plan: Plan,
        job: Job,
        in_thread: InThread,
    ) -> None:
        super().__init__(home, plan, job, in_thread)
        self._guard = guard
        self._sender = sender

    def value_of(self, step: Step, result: bytes) -> Any:
        """Return what a step has returned, or raise ``Unreadable``."""
        _, value = plain_value(result) or records.SUPPRESSED
        return json.loads(value)

    def with_previous(self, step: Step, value: Any) -> bytes:
        """Return the record of a step in which ``PREVIOUS`` is ``value``, or raise ``Refused``."""
        body = unpack(step.record)
        [call] = body.args
        args, kwargs = json.loads(call["arguments"])
        call["arguments"] = json.dumps(with_value(args, kwargs, step.previous, value))
        return with_call(step.record, self.pack(body.task, (call,), {}, body.metadata))

    def result_of(self, stage: Stage, results: Sequence[bytes]) -> bytes:
        """Return the packed result of a last stage, in the form that ``Runner.run`` returns."""
        values = [*map(self.value_of, stage.steps, results)]
        return self.pack_result(
            (time.time(), json.dumps(values if stage.is_parallel else values[0]))
        )

    def missing_result(self, reason: str) -> bytes:
        """Return None as the value, because a ``TaskResult`` that has succeeded needs one."""
        return self.pack_result((time.time(), "null"))

    async def on_running(self, progress: Progress) -> None:
        """Record the attempt, which makes the result ``RUNNING``."""
        await self.in_thread(functools.partial(self._save, progress, None, UNFINISHED_TTL))

    async def on_done(self, progress: Progress, result: bytes, missing: str) -> None:
        """Record the end, and send ``task_finished``. An error explains a ``missing`` value."""
        _, value = plain_value(result)
        error = JobFailed(f"it succeeded, but {missing}", state="done") if missing else None
        await self.in_thread(functools.partial(self._finish, progress, "SUCCESSFUL", error, value))

    async def on_failed(self, progress: Progress, error: Exception) -> None:
        """Record the error, and send ``task_finished``."""

        def finish() -> None:
            try:
                raise error
            except Exception:  # The framework logs the exception that is being handled.
                self._finish(progress, "FAILED", error, "null")

        await self.in_thread(finish)

    def _finish(self, progress: Progress, status: str, error: Exception | None, value: str) -> None:
        record = self._save(progress, error, self.job.keep_ms / 1000)
        if not self.job.lost:
            with reporting(self.job.id), restoring_schemas():
                result = record.result(status, time.time(), value)
                signals.task_finished.send_robust(self._sender, task_result=result)

    def _save(self, progress: Progress, error: Exception | None, ttl: float) -> Record:
        """Store the current attempt. A failure here must not change the chain's outcome."""
        worker = f"{socket.gethostname()}:{os.getpid()}"
        attempt = Attempt(progress.failures + 1, worker, progress.started_ms / 1000)
        if error is not None:
            kind = f"fencepost.jobs.{type(error).__name__}"
            attempt.error = kind, f"{progress.traceback}\n{kind}: {error}".lstrip()
        call = call_of(self.plan)
        try:
            fields = records.save(self._guard, self.job.id, call, attempt, ttl)
            return records.parse(self.job.id, fields)
        except Exception as failure:
            log.warning("the details of task %s were not recorded: %s", self.job.id, failure)
            return Record(self.job.id, call, [attempt])
