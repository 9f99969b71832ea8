"""Enqueue one run of a schedule."""

import secrets
import time
from datetime import UTC, datetime
from typing import Any, Final

from django.core.exceptions import ValidationError
from django.db import router

from fencepost._core.text import printable
from fencepost.errors import Refused
from fencepost.integrations.django.schedules.models import Schedule
from fencepost.integrations.django.schedules.timing import to_column
from fencepost.integrations.django.tasks.backend import FencepostBackend, home_queue
from fencepost.integrations.django.tasks.framework import task_backends

_REMEMBER_ID: Final = 60.0  # A remembered id lets the client resend a job after a lost reply.
_MAX_ERROR_LENGTH: Final = 2000


def all_rows() -> Any:
    """Return the rows of the primary database. A replica could still show one as due."""
    return Schedule.objects.using(router.db_for_write(Schedule))


def scheduler_queue() -> dict[str, str] | None:
    """Return the backend and the queue in which rows are checked, or None if no backend can do it."""
    home = home_queue()
    return home if isinstance(task_backends[home["backend"]], FencepostBackend) else None


def send(row: Schedule, id: str, now: datetime, remember: float) -> bool:
    """Enqueue and record a run, and return whether it exists. An unfinished run prevents it.

    Repeating this with the same id adds nothing for ``remember`` seconds.
    """
    task = row.find_task()
    if not isinstance(backend := task.get_backend(), FencepostBackend):
        raise Refused(
            f"the task uses the backend {task.backend!r} of TASKS, but schedules need a FencepostBackend"
        )
    key = f"schedule:{row.pk}"
    if not backend.enqueue_run(task, row.args, row.kwargs, id=id, key=key, remember=remember):
        return False
    unchanged = all_rows().filter(pk=row.pk, last_result_id=row.last_result_id)
    unchanged.update(last_run=to_column(now), last_result_id=id)
    return True


def run_now(row: Schedule) -> bool:
    """Enqueue an extra run, unless one is unfinished. ``next_run`` stays."""
    id = f"{time.time_ns():016x}{secrets.token_hex(16)}"
    return send(row, id, datetime.now(UTC), _REMEMBER_ID)


def describe(error: Exception) -> str:
    """Return one line that says why a row cannot run."""
    text = " ".join(error.messages) if isinstance(error, ValidationError) else str(error)
    return printable(text or type(error).__name__)[:_MAX_ERROR_LENGTH]
