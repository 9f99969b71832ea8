"""The settings of a campus process, validated on construction."""

import contextlib
import ipaddress
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from fencepost._core import validate
from fencepost._core.typed import host_names
from fencepost.errors import Refused
from fencepost.operations.root_path import parse_root_path
from fencepost.server.installation import CAMPUS_DATABASE

LOOPBACK_NAMES: Final = ("localhost", "127.0.0.1", "[::1]")
TOKEN_MIN: Final = 8
SECRET_MIN: Final = 16
_DISCOVERY_PATH: Final = "/.well-known/openid-configuration"
YEAR: Final = 366 * 86_400


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings of a campus process. Durations are in seconds.

    Args:
        host: Address to listen on.
        port: TCP port, or 0 for any free port.
        workers: Number of processes that serve requests.
        data: Data directory, created with mode 0700.
        url: URL of a Redis or Valkey server. None starts an embedded server in ``data``.
        database: SQLAlchemy URL. None uses a SQLite file in ``data``.
        namespace: Key prefix that separates installations on one server.
        token: Access token for API clients and visitors.
        secret: Key that signs sessions. None stores one in ``data``. Machines that serve the same
            address need the same key.
        allow_hosts: Accepted ``Host`` names, in addition to loopback and ``host``.
        root_path: The path prefix under which a proxy serves campus.
        public: Whether guests can read the board and its activities without signing in.
        oidc_issuer: URL of an OpenID Connect provider. Setting it replaces name-only sign-in.
        oidc_client_id: The client id registered with the provider.
        oidc_client_secret: The client secret, or None for a public client.
        admins: Administrators, each a verified email address or ``sub:`` and a subject.
        flusher: Whether this process writes likes from the journal to SQL.
        desk: Whether this process releases expired seat holds and sends reminders.
        hold: How long an unconfirmed seat is held.
        hot: Calls per second, across all processes, at which a key counts as hot.
        samples: Whether the first start creates sample activities.
        duties: Whether this process can be elected to run audits and digests.
        leader_ttl: Time until another process replaces a dead leader.
        digest_every: Length of a digest period. Periods end at multiples of it, in UTC.
        audit_every: Time between audits.
        budget: Timeout of one call to Redis.
        drain: Time allowed at shutdown for finishing requests, and again for flushing likes.

    Raises:
        Refused: A setting is invalid.
    """

    host: str = "127.0.0.1"
    port: int = 8000
    workers: int = 1
    data: Path = Path(".data")
    url: str | None = field(default=None, repr=False)
    database: str | None = field(default=None, repr=False)
    namespace: str = "campus"
    token: str | None = field(default=None, repr=False)
    secret: str | None = field(default=None, repr=False)
    allow_hosts: tuple[str, ...] = ()
    root_path: str = ""
    public: bool = False
    oidc_issuer: str | None = None
    oidc_client_id: str | None = None
    oidc_client_secret: str | None = field(default=None, repr=False)
    admins: tuple[str, ...] = ()
    flusher: bool = True
    desk: bool = True
    hold: float = 600.0
    hot: float = 200.0
    samples: bool = True
    duties: bool = True
    leader_ttl: float = 15.0
    digest_every: float = 86_400.0
    audit_every: float = 3600.0
    budget: float = 2.0
    drain: float = 10.0

    def __post_init__(self) -> None:
        if self.token is not None and (len(self.token) < TOKEN_MIN or self.token.isspace()):
            raise Refused(f"token is too short; use at least {TOKEN_MIN} characters")
        self._correct()
        validate.integer("port", self.port, 0, 65535)
        validate.integer("workers", self.workers, 1, 256)
        validate.number("hot", self.hot, 1, 10**9)
        validate.number("leader_ttl", self.leader_ttl, 0.5, 3600)
        validate.number("digest_every", self.digest_every, 0.1, YEAR)
        validate.number("audit_every", self.audit_every, 0.1, YEAR)
        for name in ("budget", "drain", "hold"):
            if not validate.number(name, getattr(self, name), 0, YEAR):
                raise Refused(f"{name} must be positive, got 0")
        if not self.authenticates and (self.is_deployed or self.public):
            raise Refused(
                "without sign-in, every visitor could change anything. If campus is for other people,"
                " set FENCEPOST_TOKEN to a secret of your choice, or use --oidc-issuer. Otherwise"
                " listen on 127.0.0.1, without --allow-host, --root-path, --public and their variables"
            )
        if self.secret is not None and len(self.secret) < SECRET_MIN:
            raise Refused(f"secret is too short; use at least {SECRET_MIN} characters")
        self._check_oidc()

    def _correct(self) -> None:
        """Remove what pasting adds. The secret is kept, because it already signs sessions."""
        issuer = self.oidc_issuer and self.oidc_issuer.strip().removesuffix(_DISCOVERY_PATH)
        admins = [
            name.strip()
            for names in self.admins
            for name in ([names] if names.startswith("sub:") else re.findall(r"[^\s,;]+", names))
        ]
        corrected = {
            "host": self.host.strip().strip("[]"),
            "root_path": parse_root_path(self.root_path),
            "allow_hosts": tuple(host_names(self.allow_hosts)),
            "oidc_issuer": issuer,
            "oidc_client_id": self.oidc_client_id and self.oidc_client_id.strip(),
            "oidc_client_secret": self.oidc_client_secret and self.oidc_client_secret.strip(),
            "admins": tuple(admins),
        }
        for name, value in corrected.items():
            object.__setattr__(self, name, value)

    def warnings(self) -> Iterator[str]:
        """Yield a message for each setting that is accepted, but cannot do what it is meant to."""
        for name in self.allow_hosts:
            if not re.fullmatch(r"\w[\w.-]*|\[[0-9a-f:.]+\]", name):
                yield f"--allow-host {name!r} matches no request; list each host name in full"
        for name in self.admins:
            if not name.startswith("sub:") and not re.fullmatch(r"[\w.+'%=-]+@[\w.-]+", name, re.A):
                yield f"--admin {name!r} matches nobody; use a plain ASCII address, or sub:SUBJECT"

    def _check_oidc(self) -> None:
        if self.oidc_issuer is None:
            if self.oidc_client_id or self.oidc_client_secret or self.admins:
                raise Refused(
                    "--oidc-client-id, --oidc-client-secret and --admin need --oidc-issuer"
                )
            return
        if not _is_secure_url(self.oidc_issuer):
            raise Refused("--oidc-issuer must be an https URL; http is allowed only on loopback")
        if not self.oidc_client_id:
            raise Refused("--oidc-issuer needs --oidc-client-id")
        for admin in self.admins:
            if "@" not in admin and not admin.startswith("sub:"):
                raise Refused(f"--admin must be an email address or sub:SUBJECT, got {admin!r}")

    @cached_property
    def authenticates(self) -> bool:
        """Whether requests need credentials."""
        return self.token is not None or self.oidc_issuer is not None

    @property
    def is_deployed(self) -> bool:
        """Whether campus is set up to be reached from other machines, directly or through a proxy."""
        return bool(self.allow_hosts or self.root_path) or not is_loopback(self.host)

    @cached_property
    def hosts(self) -> frozenset[str]:
        """The accepted ``Host`` names, in lower case and without ports."""
        names = {*LOOPBACK_NAMES, *self.allow_hosts, bracketed(self.host)}
        return frozenset(name.lower() for name in names)

    def serves(self, name: str) -> bool:
        """Return whether a request may use this ``Host`` name.

        A service that listens on all interfaces accepts any IP address, because DNS rebinding
        always involves a domain name.
        """
        all_interfaces = self.host in ("0.0.0.0", "::", "")  # noqa: S104 - compared, not bound
        return name in self.hosts or (all_interfaces and _address(name.strip("[]")) is not None)

    @property
    def stop_timeout(self) -> float:
        """Time from a stop signal until the process is forced to exit."""
        return 2 * self.drain + 10

    @property
    def sqlite_path(self) -> Path:
        """The default database file."""
        return self.data / CAMPUS_DATABASE

    @property
    def server_dir(self) -> Path:
        """The embedded server's directory."""
        return self.data / "server"


def is_loopback(host: str) -> bool:
    """Return whether a name or address is reachable from this machine only."""
    address = _address(host)
    return host == "localhost" if address is None else address.is_loopback


def _is_secure_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    host = parts.hostname or ""
    return bool(host) and (
        parts.scheme == "https" or (parts.scheme == "http" and is_loopback(host))
    )


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host)
    return None


def bracketed(host: str) -> str:
    """Format a host for a URL, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host else host
