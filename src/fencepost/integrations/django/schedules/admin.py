"""Edit and run schedules in the admin."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from django import db, forms
from django.contrib import admin, messages
from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied, ValidationError
from django.http import Http404, HttpResponse, HttpResponseRedirect
from django.urls import path, reverse, reverse_lazy
from django.utils.html import format_html, format_html_join
from django.views.decorators.http import require_safe

from fencepost.errors import OutcomeUnknown
from fencepost.integrations.django.schedules import runs, timing
from fencepost.integrations.django.schedules.forms import CALL_FIELDS, ScheduleForm
from fencepost.integrations.django.schedules.models import Schedule
from fencepost.integrations.django.tasks.framework import exceptions
from fencepost.integrations.django.tenants import in_tenant_schema
from fencepost.operations.text import duration

__all__ = ["ScheduleAdmin"]

_URL_NAME: Final = "fencepost_schedules_schedule"
_HISTORY: Final = ("last_run", "last_result", "error")
_OVERDUE: Final = timedelta(minutes=3)


@admin.register(Schedule)
class ScheduleAdmin(admin.ModelAdmin):
    """The pages of schedules. Register it with ``Schedule`` on an ``AdminSite`` of your own.

    Only superusers can add a row, or change its name, its task and its arguments.
    """

    form = ScheduleForm
    list_display = ("name", "task", "when", "enabled", "next_run", "last_run", "problem")
    list_filter = ("enabled", "task")
    search_fields = ("name", "task")
    ordering = ("name",)
    actions = ("run_now",)

    class Media:
        """The script updates the next runs while someone types."""

        js = ("fencepost_schedules/preview.js",)

    # A tenant's superuser has every permission, but the rows belong to the whole site.

    def has_module_permission(self, request: Any) -> bool:
        """Return whether the admin's index links the schedules. A tenant's index never does."""
        return not in_tenant_schema() and bool(super().has_module_permission(request))

    def has_view_permission(self, request: Any, obj: Any = None) -> bool:
        """Return whether the user may read schedules."""
        return not in_tenant_schema() and bool(super().has_view_permission(request, obj))

    def has_change_permission(self, request: Any, obj: Any = None) -> bool:
        """Return whether the user may move, disable and run schedules."""
        return not in_tenant_schema() and bool(super().has_change_permission(request, obj))

    def has_delete_permission(self, request: Any, obj: Any = None) -> bool:
        """Return whether the user may delete schedules."""
        return not in_tenant_schema() and bool(super().has_delete_permission(request, obj))

    def has_add_permission(self, request: Any) -> bool:
        """Return whether the user is a superuser, because a new row can call any task."""
        return not in_tenant_schema() and _is_superuser(request)

    def get_readonly_fields(self, request: Any, obj: Any = None) -> tuple[str, ...]:
        """Return the fields that the user cannot change."""
        # The site's code finds a row by its name, and would add a second one after a rename.
        return ("next_runs", *_HISTORY, *(() if _is_superuser(request) else ("name", *CALL_FIELDS)))

    def get_fieldsets(self, request: Any, obj: Any = None) -> list[Any]:
        """Return the sections of the form. A new row has no history."""
        call = (("name", "task"), ("args", "kwargs"))
        when = (("cron", "timezone"), "every", "enabled", "next_runs")
        history = [("Last run", {"fields": (_HISTORY,)})] if obj else []
        return [(None, {"fields": call}), ("When", {"fields": when}), *history]

    def get_urls(self) -> list[Any]:
        """Add the views for the next runs and for "Run now"."""
        preview = self.admin_site.admin_view(require_safe(self._preview))
        run = self.admin_site.admin_view(self._run_one)
        # LoginRequiredMiddleware reads this attribute.
        preview.login_url = run.login_url = reverse_lazy(f"{self.admin_site.name}:login")
        return [
            path("preview/", preview, name=f"{_URL_NAME}_preview"),
            path("<path:object_id>/run/", run, name=f"{_URL_NAME}_run"),
            *super().get_urls(),
        ]

    @admin.display(description="When")  # type: ignore[untyped-decorator]
    def when(self, row: Schedule) -> str:
        """Return the expression with its zone, or the interval."""
        return (
            f"{row.cron} ({timing.zone_name(row.timezone)})" if row.cron else f"every {row.every}"
        )

    @admin.display(description="Problem", ordering="error")  # type: ignore[untyped-decorator]
    def problem(self, row: Schedule) -> str:
        """Return why a row does not run."""
        return str(row.error or _lateness(row))

    @admin.display(description="Next runs")  # type: ignore[untyped-decorator]
    def next_runs(self, row: Schedule) -> Any:
        """Return the next three run times, in an element that the page's script updates."""
        url = f"{self._url('preview')}?id={row.pk or ''}"
        content = _next_runs(row)
        return format_html(
            '<span id="next-runs" role="status" data-url="{}">{}</span>', url, content
        )

    @admin.display(description="Last result")  # type: ignore[untyped-decorator]
    def last_result(self, row: Schedule) -> str:
        """Return the status and the id of the latest run."""
        if not row.last_result_id:
            return str(self.get_empty_value_display())
        try:
            result = row.find_task().get_backend().get_result(row.last_result_id)
        except exceptions.TaskResultDoesNotExist:
            status = "No longer stored"
        except Exception:
            status = "Unknown"  # The page must still open, so that staff can disable the row.
        else:
            status = result.status.label
        return f"{status} (id {row.last_result_id})"

    @admin.action(description="Run now", permissions=["change"])  # type: ignore[untyped-decorator]
    def run_now(self, request: Any, queryset: Any) -> None:
        """Enqueue an extra run of each selected row."""
        for row in queryset:
            self._run(request, row)

    def _run_one(self, request: Any, object_id: str) -> Any:
        if not self.has_change_permission(request):
            raise PermissionDenied
        if (row := self.get_object(request, unquote(object_id))) is None:
            raise Http404
        if not self.has_change_permission(request, row):
            raise PermissionDenied
        if request.method == "POST":
            self._run(request, row)
        else:  # A sign-in page returns to an action with GET.
            text = f"“{row}” was not run, because you had to sign in. If it should run, try again."
            self.message_user(request, text, messages.WARNING)
        return HttpResponseRedirect(self._url("change", row.pk))

    def _run(self, request: Any, row: Schedule) -> None:
        # If the database fails, it must do so before the task is sent.
        logged = self.log_change(request, row, "Requested a run, which was not confirmed.")
        entry = LogEntry.objects.filter(
            pk=getattr(logged, "pk", None)
        )  # A subclass may return None.
        try:
            was_sent = runs.run_now(row)
        except OutcomeUnknown as error:
            text = f"“{row}” may run, but the server has not confirmed it: {error}"
            self.message_user(request, text, messages.ERROR)
        except db.Error:
            raise
        except Exception as error:  # The key of a task's limit can raise anything.
            entry.delete()
            text = f"“{row}” was not run: {runs.describe(error)}"
            self.message_user(request, text, messages.ERROR)
        else:
            if was_sent:
                entry.update(change_message="Ran it now.")
                self.message_user(request, f"A run of “{row}” was enqueued.", messages.SUCCESS)
            else:
                entry.delete()
                text = f"“{row}” was not run, because its previous run has not finished."
                self.message_user(request, text, messages.WARNING)

    def _preview(self, request: Any) -> Any:
        """Return the next runs for the values in an unsaved form."""
        if not self.has_view_or_change_permission(request):
            raise PermissionDenied
        query = request.GET
        row = (query.get("id") and self.get_object(request, query["id"])) or Schedule()
        row.cron = query.get("cron", "").strip()
        row.timezone = query.get("timezone", "")
        row.enabled = "enabled" in query
        try:
            row.every = forms.DurationField(required=False).clean(query.get("every", "").strip())
        except ValidationError as error:
            return HttpResponse(_warning(runs.describe(error)))
        return HttpResponse(_next_runs(row))

    def _url(self, view: str, *args: object) -> str:
        return str(reverse(f"{self.admin_site.name}:{_URL_NAME}_{view}", args=args))


def _is_superuser(request: Any) -> bool:
    return bool(getattr(request.user, "is_superuser", False))


def _next_runs(row: Schedule) -> Any:
    if not row.cron and row.every is None:
        return "Enter a cron expression or an interval."
    try:
        lines: list[Any] = [f"{at:%a %Y-%m-%d %H:%M %Z}" for at in row.preview()]
    except ValidationError as error:
        return _warning(runs.describe(error))
    if not row.enabled:
        lines.insert(0, "None, because it is disabled. Otherwise:")
    if late := _lateness(row):
        lines.insert(0, _warning(late))
    return format_html_join("", "{}<br>", ([line] for line in lines))


def _lateness(row: Schedule) -> str:
    now = datetime.now(UTC)
    late = now - (row.due_at or now)
    if row.error or late < _OVERDUE:
        return ""
    if not (home := runs.scheduler_queue()):
        return "It does not run, because TASKS has no FencepostBackend."
    return (
        f"A run has been due for {duration(late.total_seconds())}. Check that a worker serves the "
        f"queue “{home['queue_name']}”, and that this queue is not paused."
    )


def _warning(text: str) -> Any:
    return format_html("<strong>{}</strong>", text)
