"""Run ``on_dead`` hooks as jobs.

The script that dead-letters a job also enqueues one job per hook, in ``_dead_letter.lua``. A hook
therefore survives crashes and lost replies, and runs in the same environment as a handler.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any, TypeAlias

from fencepost.errors import Refused
from fencepost.jobs.dead import DeadJob, decode_dead
from fencepost.jobs.job import Job
from fencepost.jobs.options import TaskOptions
from fencepost.jobs.record import Body, Unreadable, unpack
from fencepost.jobs.scripts import DeadRecord, parse_counts
from fencepost.jobs.task import Task

DeadHook: TypeAlias = Callable[[DeadJob], object]


class DeadHookTask(Task[[DeadJob], Any]):
    """The task of a queue's hook with the given number, counting from 1."""

    def __init__(self, queue: Any, function: DeadHook, number: int) -> None:
        defaults = queue.binding.client.defaults.of("task")
        options = TaskOptions(name=f"fencepost.on_dead.{number}", **defaults)
        super().__init__(queue, function, options, None)
        try:
            self._signature.bind(None)
        except TypeError:
            raise Refused(f"on_dead takes a function of one DeadJob, got {function!r}") from None

    def load(self, job: Job, body: Body) -> list[str]:
        """Give the hook's job the dead job as its argument, and the dead job's headers."""
        id, at_ms, counts, record = body.args
        dead = decode_dead(DeadRecord(id.decode(), int(at_ms) / 1000, parse_counts(counts), record))
        with contextlib.suppress(Unreadable):  # The hook then gets plain values.
            self.queue.tasks.find(dead.task).load(job, unpack(record))
            dead = dataclasses.replace(dead, args=job.args, kwargs=dict(job.kwargs))
        job.args, job.kwargs = (dead,), {}
        return []
