"""The clients that the Django settings describe.

Django creates a backend object for each thread, and under ASGI for each request. Clients own
connections, so they are kept here and shared by the whole process.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from fencepost import AsyncClient, Client, Refused
from fencepost.client.base import ClientKwargs

CLIENT_OPTIONS: Final = ClientKwargs.__optional_keys__


class Clients(NamedTuple):
    """A sync and an async client with the same settings. Each connects on first use."""

    sync: Client
    aio: AsyncClient


_clients: Final[dict[object, Clients]] = {}


def get_client() -> Client:
    """Return the process's client for the ``FENCEPOST`` setting. Do not close it."""
    return clients_for(None, {}).sync


def get_async_client() -> AsyncClient:
    """Return the process's async client for the ``FENCEPOST`` setting. Do not close it."""
    return clients_for(None, {}).aio


def project_settings() -> Mapping[str, Any]:
    """Return the ``FENCEPOST`` setting."""
    config: Mapping[str, Any] = getattr(settings, "FENCEPOST", {})
    reject_unknown("FENCEPOST", config, ("LOCATION", "OPTIONS", "OUTBOX", "LIKES"))
    return config


def reject_unknown(setting: str, names: Iterable[str], allowed: Collection[str]) -> None:
    """Raise ``ImproperlyConfigured`` if a setting contains a name that is not allowed."""
    for name in names:
        if name not in allowed:
            raise ImproperlyConfigured(
                f"{setting} does not accept {name!r}; use {', '.join(sorted(allowed))}"
            )


def clients_for(location: str | Path | None, options: Mapping[str, Any]) -> Clients:
    """Return the clients for a URL, an embedded server's folder, or the project's server (None)."""
    if not location:
        config = project_settings()
        location = config.get("LOCATION") or os.environ.get("FENCEPOST_URL")
        options = {**config.get("OPTIONS", {}), **options}
    if not location:
        raise ImproperlyConfigured(
            'no server is configured; set FENCEPOST = {"LOCATION": "redis://..."} or FENCEPOST_URL'
        )
    reject_unknown("OPTIONS", options, CLIENT_OPTIONS)
    identity = (location, frozenset(options.items()))
    return _clients.get(identity) or _clients.setdefault(identity, _create(location, options))


def _create(location: str | Path, options: Mapping[str, Any]) -> Clients:
    try:
        if isinstance(location, Path):
            return Clients(
                Client.embedded(location, **options), AsyncClient.embedded(location, **options)
            )
        return Clients(
            Client.from_url(location, **options), AsyncClient.from_url(location, **options)
        )
    except Refused as error:
        raise ImproperlyConfigured(f"invalid fencepost LOCATION or OPTIONS: {error}") from error
