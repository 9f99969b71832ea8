"""The dashboard shows one namespace, which holds the jobs of all tenants."""

from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.checks import Info
from django.db import DEFAULT_DB_ALIAS, connections


def in_tenant_schema() -> bool:
    """Return whether django-tenants has selected another schema than the public one."""
    if not apps.is_installed("django_tenants"):
        return False
    public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    connection = connections[getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)]
    return bool(getattr(connection, "schema_name", public) != public)


def check_key_function(**_: object) -> list[Any]:
    """Point out a sign of tenants that the dashboard cannot tell apart."""
    has_function = settings.CACHES.get("default", {}).get("KEY_FUNCTION")
    if not has_function or apps.is_installed("django_tenants"):
        return []
    # This is no warning, because the function may only hash its keys.
    note = Info(
        "The default cache has a KEY_FUNCTION. If it separates tenants, note that the admin's "
        "dashboard shows the jobs and mail recipients of all tenants, and controls their queues.",
        "If a tenant has superusers or grants permissions, remove "
        "'fencepost.integrations.django.dashboard' from INSTALLED_APPS, and run `fencepost dashboard` "
        "instead. Otherwise add 'fencepost.I003' to SILENCED_SYSTEM_CHECKS, which hides only this note.",
        id="fencepost.I003",
    )
    return [note]
