"""Run one attempt of a Django task in a worker's thread."""

from __future__ import annotations

import json
import logging
import os
import socket
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from django.db import close_old_connections, reset_queries

from fencepost import Client, FencepostError
from fencepost.integrations.django.tasks import records
from fencepost.integrations.django.tasks.framework import base, normalize_json, signals
from fencepost.integrations.django.tasks.records import UNFINISHED_TTL, Attempt, Record, TaskCall
from fencepost.jobs import Cancel, Job, Snooze, this_job

log = logging.getLogger("fencepost.django")


def manage_connections(_job: Job) -> Iterator[None]:
    """Job middleware that treats database connections as Django does around a request."""
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@dataclass(frozen=True)
class Runner:
    """The job handler of a backend. ``sender`` is the backend's class, for Django's signals."""

    client: Client
    sender: type
    retries: int
    result_ttl: float

    def run(self, call: TaskCall) -> tuple[float, str]:
        """Call the task, and return its finishing time and its return value as JSON."""
        job = this_job()
        attempt = Attempt(job.fence, f"{socket.gethostname()}:{os.getpid()}", time.time())
        try:
            record = records.save(self.client, job.id, call, attempt, UNFINISHED_TTL)
        except FencepostError as error:
            log.warning(
                "task %s is postponed, because its start was not recorded: %s", job.id, error
            )
            raise Snooze(1) from error
        result = record.result("RUNNING")
        signals.task_started.send_robust(self.sender, task_result=result)
        try:
            value = _call(result)
        except Snooze:
            raise
        except BaseException as error:
            attempt.error = _describe(error)
            final = job.tries >= self.retries or isinstance(error, Cancel)
            self._save(record, attempt, self.result_ttl if final else UNFINISHED_TTL)
            if final:
                self._announce(job, record.result("FAILED", time.time()))
            raise
        finished_at = time.time()
        self._save(record, attempt, self.result_ttl)
        self._announce(job, record.result("SUCCESSFUL", finished_at, value))
        return finished_at, value

    def _save(self, record: Record, attempt: Attempt, ttl: float) -> None:
        """Record the end of an attempt. A failure here must not change the task's outcome."""
        record.attempts = [
            attempt if old.fence == attempt.fence else old for old in record.attempts
        ]
        try:
            records.save(self.client, record.id, record.call, attempt, ttl)
        except FencepostError as error:
            log.warning("the details of task %s were not recorded: %s", record.id, error)

    def _announce(self, job: Job, result: Any) -> None:
        if not job.lost:
            signals.task_finished.send_robust(self.sender, task_result=result)


def _call(result: Any) -> str:
    context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
    return json.dumps(normalize_json(result.task.call(*context, *result.args, **result.kwargs)))


def _describe(error: BaseException) -> tuple[str, str]:
    text = "".join(traceback.format_exception(error)).encode(errors="backslashreplace").decode()
    return f"{type(error).__module__}.{type(error).__qualname__}", text
