"""Compare the servers and recognize the databases that the settings name, without connecting to them."""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, urlsplit

from django.conf import settings
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from django.utils.module_loading import import_string

from fencepost.integrations.django.clients import configured_location, project_settings
from fencepost.wire.address import DEFAULT_PORT

_LOOPBACK: Final = re.compile(r"^(127\.0\.0\.1|\[::1\]|)(?=:|$)")


class Location(NamedTuple):
    """A server and its database number. A server is a host and port, a socket or a Sentinel service."""

    server: str
    database: str


def own_location() -> Location | None:
    """Return where likes and tasks are stored, or None if no URL is configured."""
    return _parse(configured_location(), project_settings().get("OPTIONS", {}))


def other_redis_caches() -> dict[str, Location | None]:
    """Return the aliases in ``CACHES`` whose ``clear()`` is that of another Redis backend."""
    modules = {alias: _module_of_clear(each["BACKEND"]) for alias, each in settings.CACHES.items()}
    return {
        alias: _location_of(settings.CACHES[alias], module)
        for alias, module in modules.items()
        if "redis" in module or "valkey" in module
    }


def old_caches() -> set[str]:
    """Return the aliases that a ``TransitionCache`` names as its ``OLD_CACHE``."""
    named = {each.get("OPTIONS", {}).get("OLD_CACHE") for each in settings.CACHES.values()}
    return named.intersection(settings.CACHES)


def _module_of_clear(path: str) -> str:
    try:
        return str(import_string(path).clear.__module__)
    except ImportError, AttributeError:  # Django reports an invalid backend.
        return ""


def _location_of(config: Mapping[str, Any], module: str) -> Location | None:
    options = config.get("OPTIONS", {})
    if module.startswith(("django_redis.", "django_valkey.")):
        # These backends ignore DB. Only the arguments of their pool can select a database.
        pool = options.get("CONNECTION_POOL_KWARGS") or {}
        options = {name: options[name] for name in options if name.lower() != "db"}
        options["db"] = pool.get("db")
    return _parse(config.get("LOCATION"), options)


def _parse(location: object, configured: Mapping[str, Any]) -> Location | None:
    if isinstance(location, list | tuple) and location:
        location = location[0]  # The others are replicas.
    if not isinstance(location, str) or not location:
        return None
    try:
        url = urlsplit(re.split(r"[;,]\s*(?=[a-z+]+://)", location)[0])
    except ValueError:
        return None
    options = {name.lower(): value for name, value in configured.items()}
    query = dict(parse_qsl(url.query))
    host = url.netloc.rpartition("@")[2]
    path = url.path.strip("/").split("/")
    number = path.pop() if path[-1].isdigit() else None
    if url.scheme == "unix":
        server = url.path
    elif "sentinel" in url.scheme:
        server = options.get("master_name") or "".join(path)
    elif "sentinels" in options:  # django-redis has the service's name in place of the host.
        server = host.partition(":")[0]
    else:
        server = _LOOPBACK.sub("localhost", host.lower()).removesuffix(f":{DEFAULT_PORT}")
    return Location(server, str(query.get("db") or number or options.get("db") or 0))


def is_test_database(connection: Any) -> bool:
    """Return whether a connection has a database of Django's test runner."""
    config = connection.settings_dict
    name = str(config["NAME"])
    in_memory = connection.vendor == "sqlite" and connection.is_in_memory_db()
    return name.startswith(TEST_DATABASE_PREFIX) or name == config["TEST"]["NAME"] or in_memory
