"""Serve the dashboard's pages from a view of the admin, under WSGI or ASGI."""

import functools
from typing import Any, Final

from django.conf import settings
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db import connections, transaction
from django.http import HttpResponse
from django.template.backends.utils import csrf_input
from django.urls import path, reverse, reverse_lazy
from django.utils import timezone

from fencepost.dashboard.blocking import BlockingMonitor, Visit
from fencepost.dashboard.site import Site
from fencepost.integrations.django.clients import get_client, project_settings
from fencepost.integrations.django.dashboard.models import Dashboard
from fencepost.integrations.django.dashboard.stores import AdminLog, OutboxTable
from fencepost.integrations.django.mail.options import queued_mailers
from fencepost.integrations.django.tenants import in_tenant_schema
from fencepost.jobs.encoding.record import MAIL_TASK

__all__ = ["Dashboard", "DashboardAdmin"]

_monitor: Final = functools.cache(BlockingMonitor)


@admin.register(Dashboard)
class DashboardAdmin(admin.ModelAdmin):
    """The dashboard's pages. Register it with ``Dashboard`` on an ``AdminSite`` of your own."""

    def get_urls(self) -> list[Any]:
        """Return the dashboard's pages instead of those of a model."""
        # The admin's wrapper checks the sign-in and the CSRF token.
        view = self.admin_site.admin_view(self._respond)
        # On SQLite, a request's transaction would block the flusher for which an action waits. And
        # the entry in the log must outlast a request that fails.
        for alias in connections:
            view = transaction.non_atomic_requests(using=alias)(view)
        # LoginRequiredMiddleware reads this attribute.
        view.login_url = reverse_lazy(f"{self.admin_site.name}:login")
        return [
            path("", view, name="fencepost_dashboard_dashboard_changelist"),
            path("<path:page>", view),
        ]

    def has_add_permission(self, request: Any) -> bool:
        """Return False, because the model has no rows."""
        return False

    def has_module_permission(self, request: Any) -> bool:
        """Return whether the admin's index links the dashboard. A tenant's index never does."""
        return not in_tenant_schema() and bool(super().has_module_permission(request))

    def _respond(self, request: Any, page: str = "") -> Any:
        if in_tenant_schema():  # A tenant's superuser has every permission.
            raise PermissionDenied(
                "The dashboard shows the jobs of all tenants, so it works only in the public schema."
            )
        if not self.has_view_or_change_permission(request):
            raise PermissionDenied
        site = Site(
            user=request.user.get_username(),
            admin_url=reverse(f"{self.admin_site.name}:index"),
            csrf_input=csrf_input(request),
            zone=timezone.get_current_timezone() if settings.TIME_ZONE else None,
            log=AdminLog(request.user),
            outbox=OutboxTable() if project_settings().get("OUTBOX") else None,
            tasks=[MAIL_TASK] if queued_mailers() else [],
            cache_aliases=list(settings.CACHES),
        )
        visit = Visit(_monitor(get_client()), self.has_change_permission(request), site)
        scope = {
            "method": request.method,
            "root_path": request.path.removesuffix(f"/{page}"),
            "path": request.path,
            "query_string": request.GET.urlencode().encode(),
            "headers": [(b"referer", request.headers.get("referer", "").encode())],
        }
        response = visit.respond(scope, request.POST.urlencode().encode())
        return HttpResponse(response.body, status=response.status_code, headers=response.headers)
