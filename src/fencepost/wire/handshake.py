"""The connection handshake, shared by the sync and async transports.

It authenticates, selects the database, and reads the server's identity, version, role, eviction
policy and clock. It refuses a server that cannot run fencepost's scripts. Apart from authentication and
SELECT, the steps have fallbacks for servers that restrict commands.
"""

import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from fencepost._core.aio import clock
from fencepost.errors import Denied, ServerError, Unavailable
from fencepost.wire.address import Address
from fencepost.wire.failures import handshake_failed
from fencepost.wire.notices import warn_once
from fencepost.wire.resp import PING, NoWrites, as_dict, pack

Pipeline = Callable[[list[bytes]], Awaitable[list[Any]]]
"""Sends encoded commands and returns their replies, with error replies as exceptions."""

_AUTH_ERRORS: Final = frozenset({"WRONGPASS", "NOAUTH", "NOPERM"})
_TOO_MANY_CLIENTS: Final = "ERR max number of clients"
_SAFE_ERRORS: Final = (_TOO_MANY_CLIENTS, *_AUTH_ERRORS, "BUSY", "DENIED", "ERR", "LOADING")
_INFO: Final = pack(("INFO",))  # Redis 6.2 accepts one section per command, or none for all.
_OLDEST_SUPPORTED: Final = "6.2"
TIME: Final = pack(("TIME",))
TEST_CONFIG: Final = "fencepost-test.conf"
"""The name of the configuration file of a temporary test server."""
_WRITING_SCRIPT: Final = pack(("EVAL", "#!lua flags=allow-oom\nreturn 1", 0))
"""A server that rejects writes refuses to start it. A full one runs it."""
_GOOD_REPLICAS: Final = "min_slaves_good_slaves"  # Reported only with min-replicas-to-write.
_RECHECK: Final = 1.0  # Seconds between the health checks of a server that rejects writes.


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """What the handshake found out about a server.

    Attributes:
        identity: ``run_id:replication_id``, which changes on a restart or a failover. It is ``?``
            if the server reports neither.
        offset_ms: Add this to ``clock()`` in milliseconds to get the server's time. The error is
            at most half a round trip.
        eviction_policy: The ``maxmemory-policy``, or "" if the server does not report it.
        health_check: The encoded command for health checks. Its reply includes the server's role
            if the connection needs a primary and the server can report it. If it is INFO, the
            reply also updates the facts that an operator can change.
        may_lose_likes: The result of ``may_lose_likes()`` for the latest INFO.
        restored_ms: The server time by which it had started from a snapshot, or 0 if it did not.
        rejects_writes: Whether it rejects all writes. A server that is only full does not.
        write_check: The encoded command that decides this, if the last health check left a doubt.
        flagged: Whether the server supports script flags (``#!lua``).
    """

    identity: str
    version: tuple[int, ...]
    protocol: int
    offset_ms: float = field(default=0.0, compare=False)
    eviction_policy: str = ""
    health_check: bytes = PING
    may_lose_likes: bool = False
    restored_ms: float = 0.0
    rejects_writes: bool = False
    write_check: bytes = b""
    flagged: bool = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "flagged", self.version >= (7,))

    @property
    def process(self) -> str:
        """What identifies the server's process. Its replication id can change while it runs."""
        return self.identity.partition(":")[0] or self.identity

    def check_interval(self, configured: float) -> float:
        """Return the seconds until the next health check."""
        return min(configured, _RECHECK) if self.rejects_writes else configured

    def updated(self, reply: Any) -> ServerInfo:
        """Return these facts as the reply to a health check has them. Then send ``write_check``."""
        return self._with_fields(fields_of(reply) if isinstance(reply, bytes) else {})

    def _with_fields(self, info: dict[str, str]) -> ServerInfo:
        saves = info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status")
        write_check = PING if "err" in saves or not info else b""  # PING fails with MISCONF too.
        if _GOOD_REPLICAS in info and self.flagged:
            write_check = _WRITING_SCRIPT
        return replace(
            self,
            eviction_policy=info.get("maxmemory_policy", self.eviction_policy),
            may_lose_likes=may_lose_likes(info) if info else self.may_lose_likes,
            rejects_writes=info.get(_GOOD_REPLICAS) == "0",
            write_check=write_check,
        )

    def after_write_check(self, reply: Any) -> ServerInfo:
        """Return these facts as the reply to ``write_check`` has them."""
        return replace(self, rejects_writes=True) if isinstance(reply, NoWrites) else self


OnChecked = Callable[[str, ServerInfo], None]
"""Receives the URL of a server and what a handshake or a health check has found."""


async def handshake(address: Address, send: Pipeline) -> ServerInfo:
    """Prepare a new connection for use.

    Raises:
        Denied: The credentials are wrong, the database does not exist, or scripts cannot run.
        Unavailable: The server is a replica, or does not accept clients now.
    """
    protocol, hello = await _authenticate(address, send)
    if address.sentinel:
        return ServerInfo("?", (), protocol)
    await _configure_connection(address, send)
    info = await _read_info(address, send)
    if not address.any_role and _is_replica(hello | info):
        raise Unavailable(
            f"{address} is a replica. Nothing was sent; if Sentinel manages it, name the sentinels "
            "and add +sentinel to the URL's scheme. Otherwise use the URL of the primary"
        )
    if not address.node and "cluster" in (info.get("redis_mode"), info.get("server_mode")):
        warn_once(
            f"{address} is a cluster node with only some keys; add +cluster to the URL's scheme"
        )
    health_check = PING
    if not address.any_role and "role" in hello | info:
        health_check = _INFO if "role" in info else pack(("HELLO", protocol))
    version = info.get("valkey_version") or info.get("redis_version") or hello.get("version")
    offset_ms = await _clock_offset(send)
    found = ServerInfo(
        identity=_identity(address, info),
        version=tuple(map(int, re.findall(r"\d+", version or _OLDEST_SUPPORTED)[:3])),
        protocol=protocol,
        eviction_policy=info.get("maxmemory_policy") or await _configured_policy(send),
        may_lose_likes=may_lose_likes(info),
        offset_ms=offset_ms,
        health_check=health_check,
        restored_ms=_restored_ms(info, clock() * 1000 + offset_ms),
    )
    if address.any_role:
        return found
    await _check_scripts(address, send, found.flagged)
    found = found._with_fields(info)  # noqa: SLF001
    return found.after_write_check(*await send([found.write_check])) if found.write_check else found


def may_lose_likes(info: dict[str, str]) -> bool:
    """Return whether a server shows no append-only file. That of the test helpers needs none."""
    return info.get("aof_enabled") != "1" and not info.get("config_file", "").endswith(TEST_CONFIG)


def reports_replica(reply: Any) -> bool:
    """Return whether the reply to a health check shows that the server has been demoted."""
    return _is_replica(fields_of(reply))


def read_time(reply: Any, sent: float, received: float) -> float | None:
    """Return the server's clock offset in milliseconds, or None if TIME failed.

    Args:
        reply: The reply to TIME.
        sent: The value of ``clock()`` when the command was sent.
        received: The value of ``clock()`` when the reply arrived.
    """
    if not isinstance(reply, list) or len(reply) != 2:
        return None
    return int(reply[0]) * 1000 + int(reply[1]) / 1000 - (sent + received) / 2 * 1000


async def _authenticate(address: Address, send: Pipeline) -> tuple[int, dict[str, str]]:
    """Authenticate, and return the RESP version and the fields of the HELLO reply."""
    username = address.username.encode(errors="surrogateescape")
    password = address.password.encode(errors="surrogateescape")
    auth = ("AUTH", username or "default", password) if username or password else ()
    if address.protocol == 3:
        [reply] = await send([pack(("HELLO", 3, *auth))])
        # A proxy that does not know HELLO may answer NOAUTH despite the credentials.
        if not _is_rejected(reply) and not (auth and _code(reply) == "NOAUTH"):
            _check(reply, address, "refused the credentials")
            return 3, fields_of(reply)
        warn_once(f"{address} does not accept HELLO 3; using RESP2, which supports all features")
    if auth:
        [reply] = await send([pack(auth if username else ("AUTH", password))])
        _check(reply, address, "refused the credentials")
    return 2, {}


async def _configure_connection(address: Address, send: Pipeline) -> None:
    if address.db:
        [reply] = await send([pack(("SELECT", address.db))])
        _check(reply, address, f"has no database {address.db}, or denies access to it")
    if address.client_name:
        [reply] = await send([pack(("CLIENT", "SETNAME", address.client_name))])
        if isinstance(reply, Exception):
            warn_once(f"{address} rejected CLIENT SETNAME, so client_name has no effect")
    if address.any_role:
        await send([pack(("READONLY",))])  # Cluster replicas need it, and others reject it.


async def _read_info(address: Address, send: Pipeline) -> dict[str, str]:
    [reply] = await send([_INFO])
    if not _is_rejected(reply):
        _check(reply, address, "refused the credentials")
    info = fields_of(reply)
    if info.get("loading") == "1":  # Until that ends, it reports no append-only file.
        raise handshake_failed(str(address), "LOADING the server is still reading its data")
    if not info:
        # A server that rejects everything for a while, as over a quota, does not forbid INFO.
        # This connection would stay without the server's identity after the server has recovered.
        [pong] = await send([PING])
        if _code(pong) == "ERR" and str(pong) == str(reply):
            raise handshake_failed(str(address), str(pong))
    return info


def _identity(address: Address, info: dict[str, str]) -> str:
    run_id, replication_id = info.get("run_id", ""), info.get("master_replid", "")
    if not run_id:
        problem = "reports no run_id" if info else "forbids INFO"
        warn_once(f"{address} {problem}, so a restart or failover may go undetected")
    return f"{run_id}:{replication_id}" if run_id or replication_id else "?"


def _restored_ms(info: dict[str, str], now_ms: float) -> float:
    """Return the time by which the server had started from its snapshot, or 0."""
    loaded = info.get("rdb_last_load_keys_loaded")  # Redis 6.2 does not report it.
    was_replica = info.get("total_net_repl_input_bytes", "0") != "0"  # It has the primary's data.
    if info.get("aof_enabled") != "0" or loaded == "0" or was_replica:
        return 0.0
    now = int(info.get("server_time_usec", now_ms * 1000)) // 1_000_000
    # The uptime is in whole seconds. A server that may have begun empty keeps its first second.
    started = now - int(info.get("uptime_in_seconds", now)) + (loaded is not None)
    return min(started * 1000, now_ms - 1)


async def _check_scripts(address: Address, send: Pipeline, flagged: bool) -> None:
    """Refuse a server on which no invalidation would work. A user who may not run scripts passes."""
    script = "#!lua flags=no-writes\nreturn 1" if flagged else "return 1"
    [reply] = await send([pack(("EVAL", script, 0))])
    if _code(reply) != "ERR":
        return
    # Some services need a key to route a script. One that is over its quota rejects other calls too.
    reply, control = await send([pack(("EVAL", script, 1, "fp:")), pack(("EXISTS", "fp:"))])
    if _code(reply) == "ERR" and _code(control) != "ERR":
        raise Denied(
            f"{address} cannot run fencepost's Lua scripts: {reply}. If scripting is disabled, "
            "enable EVAL and EVALSHA. Otherwise use Valkey, or Redis 6.2 or newer"
        )


async def _configured_policy(send: Pipeline) -> str:
    [reply] = await send([pack(("CONFIG", "GET", "maxmemory-policy"))])
    return as_dict(reply).get("maxmemory-policy", "")


async def _clock_offset(send: Pipeline) -> float:
    sent = clock()
    [reply] = await send([TIME])
    offset = read_time(reply, sent, clock())
    return (time.time() - clock()) * 1000 if offset is None else offset


def fields_of(reply: Any) -> dict[str, str]:
    """Return the fields of an INFO or HELLO reply."""
    if isinstance(reply, bytes):
        return dict(re.findall(r"^(\w+):(\S+)", reply.decode(errors="replace"), re.MULTILINE))
    return as_dict(reply)


def _is_replica(fields: dict[str, str]) -> bool:
    return fields.get("role") in ("slave", "replica")


def _code(reply: Any) -> str:
    return reply.code if isinstance(reply, ServerError) else ""


def _is_rejected(reply: Any) -> bool:
    """Return whether a reply is a permanent rejection, rather than a success or a passing error."""
    if not isinstance(reply, ServerError) or str(reply).startswith(_TOO_MANY_CLIENTS):
        return False
    return reply.code in ("ERR", "NOPROTO", "NOPERM") or "unknown command" in str(reply).lower()


def _check(reply: Any, address: Address, problem: str) -> None:
    """Raise if ``reply`` is an error, without revealing credentials that it may quote."""
    if not isinstance(reply, Exception):
        return
    reason = str(reply)
    if address.username or address.password:
        # An echoed password may be truncated or escaped, so replacing it would not be enough.
        reason = next(filter(reason.startswith, _SAFE_ERRORS), "unrecognized error")
    if _code(reply) in _AUTH_ERRORS or _is_rejected(reply):
        raise Denied(f"{address} {problem}: {reason}")
    raise handshake_failed(str(address), reason)
