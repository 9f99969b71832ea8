"""Read the settings and the current schema of django-tenants."""

from typing import Any

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections


def has_tenants() -> bool:
    """Return whether the site uses django-tenants."""
    return bool(apps.is_installed("django_tenants"))


def in_tenant_schema() -> bool:
    """Return whether django-tenants has selected another schema than the public one."""
    if not has_tenants():
        return False
    connection = connections[getattr(settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)]
    return bool(getattr(connection, "schema_name", _public()) != _public())


def is_tenant_app(app: Any) -> bool:
    """Return whether a tenant's schema gets its own tables of an ``AppConfig``."""
    listed = getattr(settings, "TENANT_APPS", ())
    if (types := _types()) is not None:
        listed = [each for name in types.keys() - {_public()} for each in types[name]["APPS"]]
    return _is_listed(app, listed)


def is_shared_app(app: Any) -> bool:
    """Return whether the public schema gets the tables of an ``AppConfig``."""
    listed = getattr(settings, "SHARED_APPS", ())
    if (types := _types()) is not None:
        listed = types.get(_public(), {}).get("APPS", ())
    return _is_listed(app, listed)


def _public() -> str:
    return getattr(settings, "PUBLIC_SCHEMA_NAME", "public")


def _types() -> dict[str, Any] | None:
    has_types = getattr(settings, "HAS_MULTI_TYPE_TENANTS", False)
    return getattr(settings, "TENANT_TYPES", {}) if has_types else None


def _is_listed(app: Any, listed: Any) -> bool:
    return app.name in listed or f"{app.__module__}.{type(app).__name__}" in listed
