"""The address of a server, and the endpoints that return the address of a primary."""

import asyncio
import re
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final, Protocol
from urllib.parse import unquote

from fencepost.errors import Refused, Unavailable
from fencepost.wire.options import MAX_SECONDS
from fencepost.wire.tls import CertificateFiles, pop_tls_context
from fencepost.wire.url import Url, split_url

DEFAULT_PORT: Final = 6379


class CredentialProvider(Protocol):
    """Supplies credentials for each new connection. redis-py's providers satisfy this protocol."""

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """Return ``(password,)`` or ``(username, password)``. Several threads may call this."""


def fetch_credentials(provider: CredentialProvider) -> tuple[str, str]:
    """Return a provider's user name, which may be empty, and password. This can block.

    Raises:
        Unavailable: The provider raised an exception.
        Refused: The provider returned something other than credentials.
    """
    try:
        credentials = _call(provider)
    except Exception as error:
        failure = type(error).__name__
    else:
        if not isinstance(credentials, tuple | list) or len(credentials) not in (1, 2):
            raise Refused("credential_provider must return (password,) or (username, password)")
        username, password = ("", *credentials)[-2:]
        return secret_text("username", username or ""), secret_text("password", password)
    # Raised outside the except block: the provider's exception may contain a token.
    raise Unavailable(f"credential_provider raised {failure}. Nothing was sent")


def _call(provider: Any) -> object:
    try:
        return provider.get_credentials()
    except NotImplementedError:  # A redis-py provider may implement only the async method.
        return asyncio.run(provider.get_credentials_async())


def secret_text(name: str, value: object) -> str:
    """Return the text of a str, bytes or pydantic secret. Errors never show the value."""
    if hasattr(value, "get_secret_value"):
        value = value.get_secret_value()
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    if not isinstance(value, str):
        raise Refused(f"{name} must be a str, got {type(value).__name__}")
    return value


@dataclass(frozen=True, slots=True)
class Address:
    """A Unix socket, or a host and port. An address is also an endpoint that resolves to itself.

    Attributes:
        any_role: Whether the server may be a replica.
        node: Whether the server is expected to be a cluster node.
        opened: Called with each new connection to the server.
        sentinel: Whether the server is a sentinel, which stores no data.
        protocol: The preferred RESP version.
        tls_files: The files from which ``tls`` was built.
    """

    ready: ClassVar[bool] = True
    host: str = ""
    port: int = 0
    path: str = ""
    db: int = 0
    username: str = field(default="", repr=False)  # Some services put a token here.
    password: str = field(default="", repr=False)
    tls: ssl.SSLContext | None = field(default=None, repr=False)
    any_role: bool = False
    node: bool = False
    opened: Callable[[Any], None] | None = field(default=None, repr=False, compare=False)
    credential_provider: CredentialProvider | None = field(default=None, repr=False, compare=False)
    sentinel: bool = False
    protocol: int = 3
    client_name: str = ""
    tls_files: CertificateFiles | None = field(default=None, repr=False, compare=False)

    def __call__(self) -> Address:
        """Return this address."""
        return self

    def __str__(self) -> str:
        """Return the URL without credentials, for logs and errors."""
        if self.path:
            return f"unix://{self.path}"
        return f"{'rediss' if self.tls else 'redis'}://{self.host_port}/{self.db}"

    @property
    def host_port(self) -> str:
        """The host and port as they are written in a URL."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def current_tls(self) -> ssl.SSLContext | None:
        """Return the context for a new connection, with any renewed certificates."""
        return self.tls_files.context(self.tls) if self.tls and self.tls_files else self.tls

    def with_current_credentials(self) -> Address:
        """Return this address with credentials from its provider, if it has one. This can block."""
        if self.credential_provider is None:
            return self
        username, password = fetch_credentials(self.credential_provider)
        return replace(self, username=username or self.username, password=password)


def parse_url(url: str) -> Address:
    """Parse the URL of a single server.

    Args:
        url: ``redis://[user[:password]@]host[:port][/db][?options]`` or
            ``unix://[user[:password]@]/path[?db=0]``. ``rediss://`` uses TLS and verifies the
            certificate and host name. ``valkey://`` and ``valkeys://`` are synonyms.

    Raises:
        Refused: The URL is invalid. The message names the part that is wrong.
    """
    parts = split_url(url)
    if parts.topology not in ("tcp", "unix"):
        raise Refused(f"expected the URL of a single server, got a {parts.topology} URL")
    address = single_address(parts, pop_settings(parts))
    pop_limits(parts)
    parts.check_unused_options()
    return address


def pop_settings(url: Url, ssl_context: ssl.SSLContext | None = None) -> Address:
    """Return an address without a location, holding the settings that all servers of a URL share."""
    username, password = url.options.pop("username", ""), url.options.pop("password", "")
    protocol = url.pop_int("protocol", 3)
    if protocol not in (2, 3):
        raise Refused("protocol in the server URL must be 2 or 3")
    tls_files = CertificateFiles(url)
    return Address(
        username=url.username or username,
        password=url.password or password,
        tls=pop_tls_context(url, ssl_context),
        tls_files=tls_files,
        protocol=protocol,
        client_name=url.options.pop("client_name", ""),
    )


def pop_limits(url: Url) -> dict[str, float]:
    """Translate redis-py's URL options to ``WireOptions`` fields. Zero selects the default."""
    limits = {
        "timeout": min(url.pop_float("socket_timeout"), MAX_SECONDS),
        "health": min(url.pop_float("health_check_interval"), MAX_SECONDS),
        "max_connections": url.pop_int("max_connections"),
    }
    return {name: value for name, value in limits.items() if value}


def pop_database(url: Url, path: str) -> int:
    """Return the database number from the URL's options, or else from ``path``."""
    values = [url.options.pop("db", ""), url.options.pop("virtual_host", ""), path]
    numbers = [number for value in values if (number := value.strip("/ "))]
    if not all(re.fullmatch(r"\d{1,18}", number) for number in numbers):
        raise Refused("the path or db option of a server URL must be a database number")
    return int(numbers[0]) if numbers else 0


def single_address(url: Url, settings: Address) -> Address:
    """Return the address of a TCP or Unix URL."""
    if url.topology == "unix":
        path = unquote(url.path)
        if not path:
            raise Refused("a unix:// URL needs the path of a socket")
        return replace(settings, path=path, db=pop_database(url, ""))
    [(host, port)] = url.hosts
    default_host = url.options.pop("host", "localhost")
    default_port = url.pop_int("port", DEFAULT_PORT)
    if default_port not in range(2**16):
        raise Refused("invalid port in the server URL")
    return replace(
        settings,
        host=host or default_host,
        port=default_port if port is None else port,
        db=pop_database(url, url.path),
    )


# -- Endpoints: functions that return the address of a primary.
#
# Every new connection calls its endpoint, so a primary that has moved is found again. An `Address`
# returns itself, `Sentinels` queries the sentinels, `Slots` returns any primary of a cluster, and
# the endpoint of an embedded client starts its server. `Discovery` and `Routing` declare the
# capabilities that only some endpoints have, and the functions here accept any endpoint.

Endpoint = Callable[[], Address]


class Discovery(ABC):
    """An endpoint that asks other servers for the primary, as Sentinel's clients do."""

    ready: ClassVar[bool] = True
    primary: Address
    """The primary's credentials, database and TLS settings."""

    @abstractmethod
    def __call__(self) -> Address:
        """Return the primary's address."""

    @abstractmethod
    def discover(self, timeout: float) -> Address:
        """Return the primary's address within ``timeout`` seconds, or raise ``Unavailable``."""


class Routing(ABC):
    """An endpoint whose keys are spread over several primaries, as in a cluster."""

    primary: Address
    """The credentials and TLS settings that all nodes share."""

    @property
    @abstractmethod
    def ready(self) -> bool:
        """Whether the slot map has been loaded."""

    @abstractmethod
    def __call__(self) -> Address:
        """Return the address of any primary."""

    @abstractmethod
    def owner(self, key: str) -> Endpoint:
        """Return the node that owns ``key``."""

    @abstractmethod
    def primaries(self) -> dict[Address, str]:
        """Return each primary with a key that it owns."""


def is_ready(endpoint: Endpoint) -> bool:
    """Return False if the endpoint needs start-up work, which the call timeout does not cover."""
    return isinstance(endpoint, (Address, Discovery, Routing)) and endpoint.ready


def resolve(endpoint: Endpoint, timeout: float) -> Address:
    """Return the primary's address, allowing ``timeout`` seconds for Sentinel discovery."""
    return endpoint.discover(timeout) if isinstance(endpoint, Discovery) else endpoint()


def discovered_primary(endpoint: Endpoint, timeout: float) -> str:
    """Return the URL of the primary according to the sentinels, or "" if none reports one."""
    if not isinstance(endpoint, Discovery):
        return ""
    try:
        return str(endpoint.discover(timeout))
    except Unavailable:
        return ""


def endpoint_for_key(endpoint: Endpoint, key: str) -> Endpoint:
    """Return the cluster node that owns ``key``, or the endpoint itself outside a cluster."""
    return endpoint.owner(key) if isinstance(endpoint, Routing) else endpoint


def one_key_per_primary(endpoint: Endpoint) -> tuple[str, ...]:
    """Return a routing key for each primary. A cluster's slot map must already be loaded."""
    return tuple(endpoint.primaries().values()) if isinstance(endpoint, Routing) else ("",)


def settings_of(endpoint: Endpoint) -> Address | None:
    """Return the primary's credentials, database and TLS settings, if they are known without I/O."""
    if isinstance(endpoint, Discovery | Routing):
        return endpoint.primary
    return endpoint if isinstance(endpoint, Address) else None


def replica_of(endpoint: Endpoint, host: str, port: int) -> Address:
    """Return the address of a replica, with the credentials and TLS settings of its primary."""
    return replace(settings_of(endpoint) or Address(), host=host, port=port, path="", any_role=True)
