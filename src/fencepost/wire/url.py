"""Split a server URL into its parts, in the forms that redis-py and Celery use.

A badly escaped password can end up in any part of a URL. Errors therefore name the part that is
wrong without quoting it, and are never chained to an exception that does.
"""

import contextlib
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from fencepost.errors import Refused
from fencepost.wire.notices import warn_once

_SCHEME: Final = re.compile(r"(?:redis|valkey)(?P<tls>s?)(?:\+(?P<topology>sentinel|cluster))?")
_UNIX_SCHEMES: Final = frozenset({"unix", "socket", "redis+socket", "valkey+socket"})
_SENTINEL_SEPARATOR: Final = re.compile(r";\s*(?=sentinel://)", re.IGNORECASE)
_FAILOVER_SEPARATOR: Final = re.compile(r";\s*(?:redis|valkey)s?(?:\+socket)?://", re.IGNORECASE)
_EARLY_END_OF_PASSWORD: Final = re.compile(r"[^/?@]*(/[^?]*|\?[^=]*)@")
_INVALID_CHARACTER: Final = re.compile("[\ud800-\udfff]")
_ESCAPING_HINT: Final = (
    "in a server URL, write # as %23, and / and ? in a password as %2F and %3F. "
    "If the password itself contains %, write that as %25"
)

# redis-py options that have no equivalent here. None of them affects security.
_IGNORED_OPTIONS: Final = frozenset(
    """charset decode_responses encoding encoding_errors errors legacy_responses lib_name
    lib_version retry_on_error retry_on_timeout single_connection_client socket_connect_timeout
    socket_keepalive socket_keepalive_options socket_read_size socket_type timeout""".split()  # noqa: SIM905
)


@dataclass(slots=True, repr=False)
class Url:
    """The parts of a URL. Each consumer removes the options that it handles.

    Attributes:
        topology: ``tcp``, ``unix``, ``sentinel`` or ``cluster``.
        hosts: Host names, each with its port if the URL has one.
        path: The path, still percent-encoded.
        secret_query: Whether an option name could be a fragment of a password.
    """

    topology: str
    tls: bool
    username: str
    password: str
    hosts: list[tuple[str, int | None]]
    path: str
    options: dict[str, str]
    secret_query: bool

    def pop_bool(self, name: str, default: bool) -> bool:
        """Remove and return a boolean option, spelled as for redis-py."""
        value = self.options.pop(name, None)
        return default if value is None else value.lower() not in ("0", "f", "false", "n", "no")

    def pop_int(self, name: str, default: int = 0) -> int:
        """Remove and return an integer option."""
        with contextlib.suppress(ValueError):
            return int(self.options.pop(name, default))
        raise Refused(f"{name} in the server URL must be an integer")

    def pop_float(self, name: str) -> float:
        """Remove and return a numeric option, or 0 if it is absent."""
        with contextlib.suppress(ValueError):
            return float(self.options.pop(name, 0))
        raise Refused(f"{name} in the server URL must be a number")

    def check_unused_options(self) -> None:
        """Warn about harmless options. Reject all others, which might be security options."""
        if "credential_provider" in self.options:
            raise Refused("pass credential_provider as a keyword argument, not in the server URL")
        if unknown := sorted(self.options.keys() - _IGNORED_OPTIONS):
            names = "(names hidden; write & in a password as %26)" if self.secret_query else unknown
            raise Refused(f"unknown options in the server URL: {names}")
        if self.options:
            names = ", ".join(sorted(self.options))
            warn_once(f"these options in the server URL have no effect in fencepost: {names}")


def split_url(text: str) -> Url:
    """Split a URL of any topology.

    Raises:
        Refused: The URL is malformed.
    """
    text = text.strip()
    if text.lower().startswith("sentinel://"):
        return _split_celery_sentinels(text)
    text, *alternatives = _FAILOVER_SEPARATOR.split(text)
    if alternatives:
        warn_once(
            "only the first server of the URL's failover list is used, because clients on "
            "different servers would not share locks or data; use Sentinel for failover"
        )
    scheme, separator, rest = re.sub(r"[\t\r\n]", "", text).partition("://")
    match = _SCHEME.fullmatch(scheme.lower())
    if not separator or not (match or scheme.lower() in _UNIX_SCHEMES):
        raise Refused(
            "a server URL begins with one of redis://, rediss://, valkey://, valkeys://, unix://, "
            "redis+sentinel:// or redis+cluster://"
        )
    if _INVALID_CHARACTER.search(rest):
        raise Refused("the server URL is not valid Unicode")
    topology = (match["topology"] or "tcp") if match else "unix"
    location, _, query = rest.partition("?")
    authority, slash, path = location.partition("/")
    if "#" in rest or (topology != "unix" and _EARLY_END_OF_PASSWORD.match(rest)):
        raise Refused(_ESCAPING_HINT)
    several = topology in ("sentinel", "cluster")
    if "://" in location or (several and re.match("[^@]*@[^,]*,[^@]*@", authority)):
        raise Refused(
            "write the scheme and credentials once, as in redis+cluster://user:password@host,host"
        )
    login, _, hosts = authority.rpartition("@")
    username, _, password = login.partition(":")
    return Url(
        topology=topology,
        tls=bool(match and match["tls"]),
        username=unquote(username),
        password=unquote(password),
        hosts=_split_hosts(hosts, topology),
        path=slash + path,
        options=dict(reversed(parse_qsl(query))),  # The first occurrence wins, as in redis-py.
        secret_query="password" in query.lower() or "@" in query,
    )


def _split_celery_sentinels(text: str) -> Url:
    """Merge ``sentinel://a/0;sentinel://b/0``. The path is a database, and there is no service."""
    first, *others = (
        split_url(f"redis+{url}") for url in _SENTINEL_SEPARATOR.split(text.rstrip(";"))
    )
    for other in others:
        first.hosts += other.hosts
        first.options = other.options | first.options
        first.secret_query |= other.secret_query
    first.path = f"/{first.path}"
    return first


def _split_hosts(text: str, topology: str) -> list[tuple[str, int | None]]:
    hosts = text.split(",")
    if topology == "unix":
        if text:
            raise Refused("a unix:// URL needs three slashes, as in unix:///run/redis.sock")
    elif topology == "tcp":
        if len(hosts) > 1:
            raise Refused("several hosts need redis+sentinel:// or redis+cluster://")
    elif not all(hosts):
        raise Refused("a host is missing in the server URL")
    return [_split_host(host) for host in hosts]


def _split_host(text: str) -> tuple[str, int | None]:
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{text}")
        host = unquote(parts.hostname or "")
        if re.fullmatch(r"[\w.:%-]*", host):
            return host, parts.port
    raise Refused(f"invalid host or port in the server URL; {_ESCAPING_HINT}")
