"""A schedule, whose row also holds the time of its next run."""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001
import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import islice
from typing import Any, Final

from django.core.exceptions import ValidationError
from django.db import models, router

from fencepost.integrations.django.schedules import site_tasks, timing

__all__ = ["Schedule"]

PLAN: Final = ("planned_for", "next_run", "next_run_fold")
"""The fields that say when a row is due. They change together."""
_STATE: Final = (*PLAN, "last_run", "last_result_id", "error")
_EDITABLE: Final = ("name", "task", "args", "kwargs", "cron", "every", "timezone", "enabled")


class Schedule(models.Model):
    """Runs a task on a cron expression or at an interval.

    Attributes:
        name: A unique name, by which your code can find the row.
        task: The task's import path, which is its ``module_path``.
        args: Positional arguments for each run, as a JSON list.
        kwargs: Keyword arguments for each run, as a JSON object.
        cron: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
        every: A ``timedelta`` from a minute to 366 days, instead of ``cron``. It counts from the
            minute in which it was set, or in which the row was enabled.
        timezone: The IANA name of the expression's zone. The default is ``TIME_ZONE``.
        enabled: Whether the row runs.
        next_run: When the row is due, or None while it is disabled. Read-only.
        last_run: When its latest run was enqueued. Read-only.
        last_result_id: The id of that run, for the task's ``get_result()``. Read-only.
        error: Why the row cannot run, or an empty string. A run's own error is in its result.
            Read-only.
    """

    name = models.CharField(max_length=200, unique=True)
    task = models.CharField(max_length=255)
    args = models.JSONField(default=list, blank=True)
    kwargs = models.JSONField(default=dict, blank=True)
    cron = models.CharField(max_length=1000, blank=True)
    every = models.DurationField(null=True, blank=True)
    timezone = models.CharField("time zone", max_length=64, blank=True)
    enabled = models.BooleanField(default=True)
    next_run = models.DateTimeField(null=True, editable=False)
    last_run = models.DateTimeField(null=True, editable=False)
    last_result_id = models.CharField(max_length=64, default="", editable=False)
    error = models.TextField(default="", editable=False)
    # The digest of the fields from which next_run was computed. It reveals an edit by update().
    planned_for = models.CharField(max_length=32, default="", editable=False)
    # Without USE_TZ, next_run is a local time, which occurs twice when the clocks go back.
    next_run_fold = models.BooleanField(default=False, editable=False)

    def __str__(self) -> str:
        return str(self.name)

    def save(
        self,
        *,
        using: str | None = None,
        update_fields: Iterable[str] | None = None,
        **options: Any,
    ) -> None:
        """Save the editable fields, and load the read-only ones, of which an old copy is never saved.

        Raises:
            ValidationError: The row is enabled, and its task, arguments or timing are invalid.
        """
        using = using or router.db_for_write(type(self), instance=self)
        rows = Schedule.objects.using(using)
        stored = None if self.pk is None else rows.filter(pk=self.pk).first()
        if stored is None or options.get("force_insert"):
            self._validate()
            for name in _STATE:  # It may be the copy of another row.
                setattr(self, name, self._meta.get_field(name).get_default())
            self._set(self.plan(datetime.now(UTC)))
            super().save(using=using, update_fields=update_fields, **options)
            return
        if update_fields is None:
            fields = self._meta.concrete_fields  # A subclass may have more.
            own = {field.attname for field in fields if not (field.primary_key or field.generated)}
            update_fields = own - self.get_deferred_fields()
        edited = set(update_fields) - set(_STATE)
        if not stored.enabled:  # After update(), it may still have the time of a past run.
            stored.next_run = None
        stored._set({name: getattr(self, name) for name in edited.intersection(_EDITABLE)})
        stored._validate()
        super().save(using=using, update_fields=edited, **options)
        row = rows.filter(pk=self.pk)
        if not stored.is_planned:
            # A worker that has planned this edit meanwhile may have run the row too.
            row.filter(planned_for=stored.planned_for).update(**stored.plan(datetime.now(UTC)))
        if stored.error:
            row.update(error="")
        self._set(row.values(*_STATE).first() or {})

    def clean(self) -> None:
        """Raise ``ValidationError`` if the row is enabled and cannot run."""
        if self.enabled and (problems := self.problems()):
            raise ValidationError(problems)

    def preview(self, n: int = 3) -> list[datetime]:
        """Return the next ``n`` run times in the row's time zone, as if it were enabled.

        Raises:
            ValidationError: ``cron``, ``every`` or ``timezone`` is invalid.
        """
        parsed = self._timing()
        times = parsed.after(datetime.now(UTC), self.due_at)
        return [at.astimezone(parsed.zone) for at in islice(times, n)]

    def problems(self) -> dict[str, list[Any]]:
        """Return the errors of each field that keeps the row from running."""
        problems: dict[str, list[Any]] = {}
        for check in (self.find_task, self._timing):
            try:
                check()
            except ValidationError as error:
                error.update_error_dict(problems)
        return problems

    def find_task(self) -> Any:
        """Import the task, or raise ``ValidationError`` if it is missing or the arguments do not fit."""
        return site_tasks.find(self.task, self.args, self.kwargs)

    @property
    def is_planned(self) -> bool:
        """Whether ``next_run`` follows from the row's current timing."""
        return bool(self.planned_for == self._digest() and self.enabled == bool(self.next_run))

    @property
    def due_at(self) -> datetime | None:
        """``next_run`` in UTC, or None if the row is disabled or has been edited since."""
        if not (self.enabled and self.is_planned):
            return None
        return timing.from_column(self.next_run.replace(fold=int(self.next_run_fold)))

    def plan(self, now: datetime) -> dict[str, Any]:
        """Return the values of the fields in ``PLAN`` for the first run after an aware time."""
        if not self.enabled:
            return {"planned_for": "", "next_run": None, "next_run_fold": False}
        at = timing.to_column(next(self._timing().after(now, self.due_at)))
        return {"planned_for": self._digest(), "next_run": at, "next_run_fold": bool(at.fold)}

    def _digest(self) -> str:
        if not self.enabled:
            return ""
        zone = timing.zone_name(self.timezone) if self.cron else ""
        return hashlib.sha256(f"{self.cron}|{self.every}|{zone}".encode()).hexdigest()[:32]

    def _timing(self) -> timing.Timing:
        return timing.parse(self.cron, self.every, self.timezone)

    def _validate(self) -> None:
        if self.enabled:
            self.clean_fields(exclude=_STATE)
            self.clean()

    def _set(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            setattr(self, name, value)
