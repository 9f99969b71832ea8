"""Warn about options that change the result here, although the previous backend ignored them.

django-redis and ``RedisCache`` prefer the URL to every option. django-redis also ignores most options
outside ``CONNECTION_POOL_KWARGS``. A site that changes only ``BACKEND`` would not notice either.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final

from fencepost.errors import Refused
from fencepost.wire.notices import warn_once
from fencepost.wire.url import Url, split_url

_IN_LOCATION: Final = "remove the option, and put the value that you want in LOCATION"
_EFFECTS: Final = {
    "db": (
        "selects another database than with django-redis or RedisCache; remove the option, and put "
        "the number of the database that has the site's data in LOCATION"
    ),
    "ssl": f"turns on TLS, which django-redis did not; {_IN_LOCATION}",
    "ssl_cert_reqs": f"relaxes the check of certificates, which django-redis did not; {_IN_LOCATION}",
    "username": f"overrides the URL's, unlike with django-redis or RedisCache; {_IN_LOCATION}",
    "password": f"overrides the URL's, unlike with django-redis or RedisCache; {_IN_LOCATION}",
    "decode_responses": (
        "makes get_redis_connection() return text, where django-redis returned bytes; remove the "
        "option, or move it to CONNECTION_POOL_KWARGS"
    ),
}


def warn_of_new_effects(
    location: str, options: Mapping[str, Any], configured: Mapping[str, Any]
) -> None:
    """Log each such option once. ``options`` are the ``configured`` ones, as fencepost reads them."""
    if options.keys().isdisjoint(_EFFECTS):
        return
    try:
        url = split_url(location)
    except Refused:  # The client reports it.
        return
    passed = {
        # Only RedisCache passes on its options, whose names are in lower case.
        **({} if "CLIENT_CLASS" in configured else configured),
        **(configured.get("CONNECTION_POOL_KWARGS") or {}),
    }
    for name in _EFFECTS:
        # The URL's query applies here too.
        if (
            name in options
            and name not in url.options
            and _differs(name, options[name], url, passed)
        ):
            warn_once(f"{name.upper()} in a cache's OPTIONS {_EFFECTS[name]}")


def _differs(name: str, value: Any, url: Url, passed: Mapping[str, Any]) -> bool:
    if name == "db":
        number = url.path.rstrip("/").rpartition("/")[2]
        is_in_url = number.isdigit() and url.topology != "unix"
        return str(value) != str(number if is_in_url else passed.get("db") or 0)
    if name in ("username", "password"):
        return bool(value) and getattr(url, name) not in ("", str(value))
    if name == "ssl":
        return bool(value) and not (url.tls or "ssl" in passed or "connection_class" in passed)
    if name == "ssl_cert_reqs":
        return name not in passed and value not in ("required", ssl.CERT_REQUIRED)
    return bool(value) and not passed.get(name)
