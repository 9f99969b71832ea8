"""The admin's form, which offers the site's tasks and explains what is wrong with a row."""

import functools
import zoneinfo
from collections.abc import Iterable
from typing import Any, ClassVar, Final

from django import forms
from django.core.exceptions import NON_FIELD_ERRORS, ValidationError

from fencepost.integrations.django.schedules import site_tasks, timing
from fencepost.integrations.django.schedules.models import Schedule

CALL_FIELDS: Final = ("task", "args", "kwargs")
TIMING_FIELDS: Final = ("cron", "every", "timezone")

_zones: Final = functools.cache(zoneinfo.available_timezones)


class ScheduleForm(forms.ModelForm):
    """A row that is disabled may keep an invalid value, but cannot be given a new one."""

    class Meta:
        """The admin leaves out the fields that a user may not change."""

        model = Schedule
        fields = ("name", *CALL_FIELDS, *TIMING_FIELDS, "enabled")
        widgets: ClassVar = {
            "args": forms.Textarea({"rows": 2}),
            "kwargs": forms.Textarea({"rows": 2}),
        }
        help_texts: ClassVar = {
            "args": 'Positional arguments as a JSON list, such as [7, "sales"].',
            "kwargs": 'Keyword arguments as a JSON object, such as {"days": 30}.',
            "cron": "Minute, hour, day of month, month and weekday. “30 9 * * MON-FRI” runs at 9:30 "
            "on working days.",
            "every": "An interval instead of a cron expression. “00:15:00” is 15 minutes, and "
            "“7 00:00:00” is a week.",
        }

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if "task" in self.fields:
            self._offer("task", site_tasks.paths(), "Choose a task")
        if "timezone" in self.fields:
            self._offer("timezone", _zones(), f"The site's ({timing.zone_name('')})")

    def clean_args(self) -> object:
        """Treat an empty field as no arguments."""
        return [] if self.cleaned_data["args"] is None else self.cleaned_data["args"]

    def clean_kwargs(self) -> object:
        """Treat an empty field as no arguments."""
        return {} if self.cleaned_data["kwargs"] is None else self.cleaned_data["kwargs"]

    def full_clean(self) -> None:
        """Also check the edits of a disabled row, which the model accepts as they are."""
        super().full_clean()
        if not self.is_bound or self.errors or self.instance.enabled:
            return
        problems = self.instance.problems()
        edited = {
            name for name, value in self.cleaned_data.items() if value != self.initial.get(name)
        }
        for group in (CALL_FIELDS, TIMING_FIELDS):
            if self.instance.pk is None or edited.intersection(group):
                for name in problems.keys() & group:
                    self.add_error(None, ValidationError({name: problems[name]}))

    def add_error(self, field: str | None, error: Any) -> None:
        """Show the errors of read-only fields above the form, and none that follows from another."""
        if not hasattr(error, "error_dict"):
            super().add_error(field, error)
            return
        invalid = set(self.errors)
        for name, errors in error.error_dict.items():
            group = next((each for each in (CALL_FIELDS, TIMING_FIELDS) if name in each), ())
            if not invalid.intersection(group):
                super().add_error(name if name in self.fields else NON_FIELD_ERRORS, errors)

    def _offer(self, name: str, values: Iterable[str], empty: str) -> None:
        """Make a field a list. It includes the stored value, even if that is no longer valid."""
        choices = sorted({*values, getattr(self.instance, name)} - {""})
        field = self.fields[name]
        self.fields[name] = forms.ChoiceField(
            choices=[("", empty), *zip(choices, choices, strict=True)],
            label=field.label,
            required=field.required,
        )
