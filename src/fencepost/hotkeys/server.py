"""Read hot keys from the server, with ``HOTKEYS`` (Redis 8.6) or the LFU counters."""

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from fencepost._context import ClientContext
from fencepost._core import commands, validate
from fencepost._core.keys import escape, escape_glob
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost._core.validate import Duration
from fencepost.errors import Refused, ServerError
from fencepost.wire.address import one_key_per_primary

_SCAN_COUNT: Final = 500
_HOTKEYS_LIMIT: Final = 64
"""The most keys that ``HOTKEYS`` reports."""


class ServerKey(NamedTuple):
    """The server's statistics for one key. Fields that the server does not provide are None.

    Attributes:
        key: The Redis key.
        cpu: The key's fraction of the server's command time.
        net: The key's fraction of the server's network traffic.
        counter: The logarithmic, decaying LFU counter, from 0 to 255.
    """

    key: str
    cpu: float | None = None
    net: float | None = None
    counter: int | None = None


async def server_top(
    client: ClientContext, n: int, seconds: Duration, look_at: int
) -> list[ServerKey]:
    """Return the ``n`` hottest keys of a client's namespace."""
    validate.integer("n", n, 1, 1_000)
    validate.integer("look_at", look_at, 1, 10_000_000)
    seconds = validate.seconds("seconds", seconds, 0, 3600)
    if not seconds:
        raise Refused("seconds must be positive, got 0")
    io, namespace = client.port, client.namespace
    policy = await _eviction_policy(io)  # This also loads the cluster topology for the next line.
    servers = one_key_per_primary(client._endpoint)
    measured = await _measure(io, servers, f"{{{escape(namespace)}:", seconds)
    if measured is not None:
        return sorted(measured, key=lambda key: (-(key.cpu or 0), -(key.net or 0), key.key))[:n]
    if policy and "lfu" not in policy:
        raise _unsupported(f"maxmemory-policy is {policy}")
    return await _top_by_lfu(io, namespace, n, look_at)


def _unsupported(reason: object) -> Refused:
    return Refused(
        f"the server offers no HOTKEYS command and no LFU counters ({reason}); "
        "call hotkeys.start() in the application's processes, and then use top(), "
        "or `fencepost top` without --server"
    )


async def _measure(
    io: Port, servers: Sequence[str], prefix: str, seconds: float
) -> list[ServerKey] | None:
    """Run a ``HOTKEYS`` session on each server. Return None if any server lacks the command."""
    try:
        await io.all([_hotkeys(server, "GET") for server in servers])
    except ServerError:
        return None
    # DURATION ends the session even if this process dies. If START fails, another session is
    # running, which is read but not stopped.
    duration = math.ceil(seconds) + 1
    args = ("START", "METRICS", 2, "CPU", "NET", "COUNT", _HOTKEYS_LIMIT, "DURATION", duration)
    starts = await io.all([_hotkeys(server, *args) for server in servers], return_exceptions=True)
    await io.sleep(seconds)
    found = await io.all([_hotkeys(server, "GET") for server in servers])
    started = [server for server, reply in zip(servers, starts, strict=True) if reply == b"OK"]
    for subcommand in ("STOP", "RESET"):
        await io.all([_hotkeys(server, subcommand) for server in started], return_exceptions=True)
    return [key for reply in found for key in _read(reply) if key.key.startswith(prefix)]


def _hotkeys(server: str, *args: Any) -> Call[Any]:
    """Build a ``HOTKEYS`` call for the server that stores the key ``server``."""
    return Call(
        "hotkeys", ("HOTKEYS", *args), commands.unchanged, (server,), resend=args == ("GET",)
    )


def _read(reply: Any) -> list[ServerKey]:
    if reply is None:  # Another client reset the session.
        return []
    fields = commands.parse_map(reply[0] if len(reply) == 1 else reply)
    cpu = _fractions(fields, b"by-cpu-time-us", b"all-commands-all-slots-us")
    net = _fractions(fields, b"by-net-bytes", b"net-bytes-all-commands-all-slots")
    return [ServerKey(_text(key), cpu.get(key), net.get(key)) for key in {**cpu, **net}]


def _fractions(fields: dict[bytes, Any], name: bytes, total: bytes) -> dict[bytes, float]:
    """Return each key's fraction of a metric's total. The metric may be absent."""
    values = commands.parse_map(fields.get(name, ()))
    return {key: int(value) / max(int(fields[total]), 1) for key, value in values.items()}


def _text(key: bytes) -> str:
    return key.decode(errors="backslashreplace")


async def _top_by_lfu(io: Port, namespace: str, n: int, look_at: int) -> list[ServerKey]:
    """Return the ``n`` highest LFU counters among the first ``look_at`` keys of a namespace."""
    pattern = f"{{{escape_glob(escape(namespace))}:*"
    cursor: Any = b"0"
    found: dict[bytes, int] = {}
    seen = 0
    while seen < look_at:
        scan = commands.read("SCAN", cursor, "MATCH", pattern, "COUNT", _SCAN_COUNT)
        cursor, names = await io.run(scan)
        names = names[: look_at - seen]
        seen += len(names)
        found.update(await _lfu_counters(io, names))
        if cursor == b"0":
            break
    best = sorted(found.items(), key=lambda item: (-item[1], item[0]))[:n]
    return [ServerKey(_text(key), counter=count) for key, count in best]


async def _lfu_counters(io: Port, names: list[bytes]) -> dict[bytes, int]:
    """Read the counters of the keys that still exist. This does not count as an access."""
    calls = [commands.read("OBJECT", "FREQ", name) for name in names]
    counters = {}
    for name, reply in zip(names, await io.all(calls, return_exceptions=True), strict=True):
        if isinstance(reply, ServerError):
            if "no such key" not in str(reply):
                raise _unsupported(reply) from reply
        elif isinstance(reply, Exception):
            raise reply
        elif reply is not None:
            counters[name] = int(reply)
    return counters


async def _eviction_policy(io: Port) -> str:
    """Return ``maxmemory-policy``, or an empty string if the server hides it."""
    try:
        info = await io.run(commands.read("INFO", "memory"))
    except ServerError:
        return ""
    text: str = info.decode() if isinstance(info, bytes) else info
    return text.partition("maxmemory_policy:")[2].partition("\n")[0].strip()
