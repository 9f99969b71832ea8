"""Enqueue the tasks of the due rows, every minute.

A run is sent first, and its row is advanced afterwards, so a crash between the two loses nothing. Nor
does it repeat the run. The id comes from the row and its ``next_run``, and the server remembers it
until the row's following run is due as well. The row advances only if it still has that ``next_run``,
so any number of workers may do this at once.
"""

import hashlib
import logging
from datetime import UTC, datetime
from typing import Final, cast

from django import db
from django.core.exceptions import ValidationError
from django.db import transaction

from fencepost._core.port import run_sync
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.integrations.django.clients import get_client
from fencepost.integrations.django.schedules import runs
from fencepost.integrations.django.schedules.models import PLAN, Schedule
from fencepost.integrations.django.schedules.timing import from_column
from fencepost.integrations.django.tasks import cron, framework, task_options
from fencepost.jobs.cron.schedule import ID_TTL
from fencepost.jobs.options import SCHEDULE_RETRIES
from fencepost.jobs.protocol import server_time_ms

__all__ = ["run_due"]

log: Final = logging.getLogger("fencepost.django")


def run_due(now: datetime | None = None) -> int:
    """Enqueue the task of each due schedule, and return their number. Workers call this every minute.

    Args:
        now: The time to assume, for a test. The default is the current time.
    """
    moment = datetime.now(UTC) if now is None else from_column(now)
    brief_rows = runs.all_rows().only("cron", "every", "timezone", "enabled", "error", *PLAN)
    selected = [row.pk for row in brief_rows.order_by("next_run") if _needs_work(row, moment)]
    sent = 0
    for pk in selected:
        # Staff may have changed or deleted the row while the earlier ones were sent.
        if row := _read_unless_locked(pk):
            sent += _process(row, moment)
    return sent


def _read_unless_locked(pk: int) -> Schedule | None:
    """Read a row. Waiting for one that a long transaction has changed would hold up all others."""
    rows = runs.all_rows().filter(pk=pk)
    if not db.connections[rows.db].features.has_select_for_update_skip_locked:
        return cast("Schedule | None", rows.first())
    with transaction.atomic(rows.db):
        return cast("Schedule | None", rows.select_for_update(skip_locked=True).first())


def _needs_work(row: Schedule, now: datetime) -> bool:
    return not row.is_planned or _is_due(row, now) or bool(row.enabled and row.error)


def _is_due(row: Schedule, now: datetime) -> bool:
    return row.due_at is not None and row.due_at <= now


def _process(row: Schedule, now: datetime) -> bool:
    """Plan or run a row, and record why that fails. Return whether this call has completed a run."""
    has_run, problem = False, ""
    try:
        if _is_due(row, now):
            has_run = _run(row, now)
        else:
            if not row.is_planned:
                _plan_edit(row, now)
            if row.enabled:
                row.find_task()
    except db.Error, Unavailable, OutcomeUnknown:
        raise  # No row is at fault, and the others would fail too.
    except Exception as error:  # The key of a task's limit can raise anything.
        problem = runs.describe(error)
    if problem != row.error:
        is_first = runs.all_rows().filter(pk=row.pk, error=row.error).update(error=problem)
        if problem and is_first:
            log.error("schedule %r cannot run: %s", row.name, problem)
    return has_run


def _run(row: Schedule, now: datetime) -> bool:
    following = row.plan(now)
    id = hashlib.sha256(f"{row.pk} {row.due_at}".encode()).hexdigest()[:48]
    remember = (from_column(following["next_run"]) - now).total_seconds() + ID_TTL
    was_sent = runs.send(row, id, now, remember)
    return _replace_plan(row, following) and was_sent


def _plan_edit(row: Schedule, now: datetime) -> None:
    """Plan a row that ``update()``, a fixture or a migration has written."""
    try:
        plan = row.plan(now)
    except ValidationError:
        if row.planned_for:
            _replace_plan(row, Schedule(enabled=False).plan(now))
        raise
    _replace_plan(row, plan)


def _replace_plan(row: Schedule, plan: dict[str, object]) -> bool:
    unchanged = runs.all_rows().filter(pk=row.pk, **{name: getattr(row, name) for name in PLAN})
    return bool(unchanged.update(**plan))


def start_due_schedules() -> None:
    """Call ``run_due``. Stored jobs name this task by its path."""
    # The server's clock has started this run. By a slower one, the minute's rows would not be due yet.
    run_due(datetime.fromtimestamp(run_sync(server_time_ms(get_client().port)) / 1000, UTC))


if _home := runs.scheduler_queue():  # Other task backends schedule nothing.
    _task = framework.base.task(priority=100, **_home)(start_due_schedules)
    # With retries, the next run replaces one that has failed, which therefore leaves no dead job.
    _task = task_options(retries=SCHEDULE_RETRIES, result_ttl=0)(_task)
    start_due_schedules = cron("* * * * *", tz="UTC")(_task)
