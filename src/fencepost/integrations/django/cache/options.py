"""Read a ``CACHES`` entry, including one that was written for RedisCache or django-redis."""

from __future__ import annotations

import re
import ssl
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from fencepost.integrations.django.clients import Clients, clients_for

# These tune parts of other backends that have no counterpart here.
_IGNORED: Final = frozenset({
    "client_class", "close_connection", "compressor", "connection_pool_class", "cull_frequency",
    "health_check_interval", "max_entries", "parser_class", "pickle_version", "pool_class",
    "protocol", "retry", "retry_on_error", "retry_on_timeout", "serializer",
    "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options", "timeout",
})  # fmt: skip
# A comma also separates the hosts within one Sentinel or Cluster URL.
_BEFORE_NEXT_URL: Final = re.compile(r"[;,]\s*(?=[a-z+]+://)")


class BackendOptions(NamedTuple):
    """The validated settings of one cache alias."""

    clients: Clients
    lease: float
    ignore_exceptions: bool


def parse(location: str | Path | Sequence[str], configured: Mapping[str, Any]) -> BackendOptions:
    """Validate ``LOCATION`` and ``OPTIONS``, or raise ``ImproperlyConfigured``."""
    options = {name.lower(): value for name, value in configured.items()}
    for nested in ("connection_pool_kwargs", "redis_client_kwargs"):
        options.update(options.pop(nested, {}))
    options = {name: value for name, value in options.items() if name not in _IGNORED}
    if timeout := options.pop("socket_timeout", None):
        options.setdefault("budget", timeout)

    lease = options.pop("lease", 5.0)
    if isinstance(lease, timedelta):
        lease = lease.total_seconds()
    if not isinstance(lease, int | float) or not 0.001 <= lease <= 3600:
        raise ImproperlyConfigured(f"lease must be between 0.001 and 3600 seconds, got {lease!r}")
    ignore_exceptions = options.pop(
        "ignore_exceptions", getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False)
    )

    server = _primary(location)
    if server and isinstance(server, str) and (query := _pop_url_options(options)):
        server += ("&" if "?" in server else "?") + query
    return BackendOptions(clients_for(server, options), lease, bool(ignore_exceptions))


def _primary(location: str | Path | Sequence[str]) -> str | Path | None:
    """Return the first server. The others are replicas, which could return deleted values."""
    if isinstance(location, str):
        return _BEFORE_NEXT_URL.split(location)[0]
    if isinstance(location, list | tuple):
        return location[0] if location else None
    return location  # type: ignore[return-value]


def _pop_url_options(options: dict[str, Any]) -> str:
    """Remove the redis-py options that fencepost reads from the URL, and return them as a query."""
    query = {}
    for name in list(options):
        if name == "db" or (name.startswith("ssl_") and name != "ssl_context"):
            value = options.pop(name)
            if name == "ssl_cert_reqs" and not isinstance(value, str):
                value = ssl.VerifyMode(value or 0).name.removeprefix("CERT_").lower()
            if value is not None:
                query[name] = value
    return urlencode(query)
