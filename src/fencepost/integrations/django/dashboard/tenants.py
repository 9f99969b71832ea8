"""The dashboard shows one namespace, which holds the jobs of all tenants."""

from typing import Any

from django.conf import settings
from django.core.checks import Info

from fencepost.integrations.django.tenants import has_tenants


def check_key_function(**_: object) -> list[Any]:
    """Point out a sign of tenants that the dashboard cannot tell apart."""
    has_function = settings.CACHES.get("default", {}).get("KEY_FUNCTION")
    if not has_function or has_tenants():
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
