"""The configuration that Django finds for this app."""

from typing import Any

from django.apps import AppConfig, apps
from django.core.checks import Error, register

from fencepost.integrations.django import tenants


class SchedulesConfig(AppConfig):
    """The label begins the names of the table and the permissions, which a site's database stores."""

    name = "fencepost.integrations.django.schedules"
    label = "fencepost_schedules"
    verbose_name = "fencepost schedules"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        """Register the system check."""
        register(check_shared_table, "fencepost")


def check_shared_table(**_: object) -> list[Any]:
    """Demand that django-tenants creates the table only in the public schema, where workers read it."""
    if not (tenants.has_tenants() and apps.is_installed(SchedulesConfig.name)):
        return []
    app = apps.get_app_config(SchedulesConfig.label)
    if tenants.is_shared_app(app) and not tenants.is_tenant_app(app):
        return []
    error = Error(
        "Workers read schedules only from the public schema, so those of a tenant would never run.",
        f"List {app.name!r} in SHARED_APPS, and not in TENANT_APPS. If a tenant's schema already has "
        "the table fencepost_schedules_schedule, copy its rows to the public schema, and then drop it.",
        id="fencepost.E012",
    )
    return [error]
