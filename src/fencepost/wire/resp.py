"""Encode commands, parse replies, and turn error replies into exceptions."""

import re
from typing import Any, Final

import hiredis

from fencepost.errors import Overloaded, Refused, ScriptMissing, ServerError


def pack(args: tuple[Any, ...]) -> bytes:
    """Encode one command.

    Numbers are converted here because hiredis crashes the process if a signal handler raises
    while it converts one. Never call ``hiredis.pack_command`` directly.
    """
    strings: Any = [
        arg if type(arg) is str else f"{arg}" if type(arg) is int else _float_to_str(arg)
        for arg in args
    ]
    packed: bytes = hiredis.pack_command(tuple(strings))
    return packed


def _float_to_str(arg: object) -> object:
    return float.__repr__(arg) if isinstance(arg, float) else arg


ASKING: Final = pack(("ASKING",))
BULK_BYTES: Final = 64 * 1024
"""The async transport uses a second connection for requests and replies larger than this."""
LARGE_REPLY_BYTES: Final = 8 * 1024
"""Beyond this size, each part of a reply restarts its deadline. A lock or an election gets less."""
PING: Final = pack(("PING",))

# Reasons why a connection ended, as they appear in errors and Disconnected events.
INTERRUPTED: Final = "the request was interrupted"
CLOSED_BY_CLIENT: Final = "the client was closed"
CLOSED_BY_SERVER: Final = "the server closed the connection"
DEMOTED: Final = "the server is no longer the primary"
REPLACED: Final = "another server has become the primary"


class NotPrimary(ServerError):
    """READONLY, or STALELINK from a script that found a different server identity.

    Nothing was applied. The call is retried on a new connection.
    """


class NotReady(ServerError):
    """LOADING, BUSY, MASTERDOWN, TRYAGAIN or CLUSTERDOWN. Nothing was applied."""


class NoWrites(Overloaded):
    """NOREPLICAS (too few replicas) or MISCONF (a failing disk). Nothing was applied."""


class Moved(NotReady):
    """``MOVED slot host:port``: another cluster node owns the slot. Nothing was applied."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        _, slot, target = message.split(" ")[:3]
        self.slot = int(slot)
        self.host, _, port = target.rpartition(":")
        """An empty host means the host of the node that sent this reply."""
        self.port = int(port)

    def __str__(self) -> str:
        return (
            f"{self.args[0]}: the server is a node of a cluster; add +cluster to the URL's scheme"
        )


class AskRedirect(Moved):
    """ASK: the slot is migrating, and only its target node can have these keys."""


_OUT_OF_MEMORY: Final = "the server is out of memory and applied nothing"
_ERROR_TYPES: Final[dict[str, type[ServerError]]] = {
    "NOSCRIPT": ScriptMissing,
    "MOVED": Moved,
    "ASK": AskRedirect,
    **dict.fromkeys(("READONLY", "STALELINK"), NotPrimary),
    **dict.fromkeys(("LOADING", "BUSY", "MASTERDOWN", "TRYAGAIN", "CLUSTERDOWN"), NotReady),
}
_NO_WRITES: Final = ("NOREPLICAS", "MISCONF")
# Redis 6.2 wraps errors from scripts: "ERR Error running script ... @user_script:3: -READONLY ..."
_WRAPPED: Final = re.compile(r"^ERR Error running script .*?@user_script: ?\d+: -?(?=[A-Z]+ )")


def error_of(text: str) -> Exception:
    """Return the exception for an error reply."""
    text = _WRAPPED.sub("", text)
    code = text.partition(" ")[0]
    if code == "CROSSSLOT":
        return Refused(
            f"{text}. In a cluster, the keys of a call must share a slot. If the call need not "
            "be atomic, make one call per key. Otherwise move the values to keys with a common "
            "hash tag, as in {tag}:a and {tag}:b. Nothing was applied"
        )
    if code == "OOM":
        return Overloaded(f"{_OUT_OF_MEMORY}: {text}")
    if code in _NO_WRITES:  # A script is rejected at its first write.
        return NoWrites(f"the server is rejecting writes and applied nothing: {text}")
    return _ERROR_TYPES.get(code, ServerError)(text)


def is_out_of_memory(error: Exception) -> bool:
    """Return whether a server has rejected a call because it has reached its ``maxmemory``."""
    return isinstance(error, Overloaded) and str(error).startswith(_OUT_OF_MEMORY)


def as_dict(reply: Any) -> dict[str, str]:
    """Return the string fields of a RESP3 map or a flat RESP2 list. Other replies have none."""
    if isinstance(reply, list):
        pairs = list(zip(reply[::2], reply[1::2], strict=False))
    else:
        pairs = list(reply.items()) if isinstance(reply, dict) else []
    return {
        name.decode(errors="replace"): value.decode(errors="replace")
        for name, value in pairs
        if isinstance(name, bytes) and isinstance(value, bytes)
    }


def make_reader() -> Any:
    """Return a RESP parser that returns error replies as exceptions."""
    return hiredis.Reader(protocolError=ConnectionError, replyError=error_of, notEnoughData=NOTHING)


NOTHING: Final = object()
Push: Final = hiredis.PushNotification


# Commands that block a connection, or change it for all of its callers.
_NOT_SHARED: Final = frozenset(
    (
        *("AUTH", "HELLO", "RESET", "QUIT", "SELECT", "MONITOR", "SYNC", "PSYNC"),
        *("MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH", "READONLY", "READWRITE", "ASKING"),
        *("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"),
        *("BLPOP", "BRPOP", "BLMOVE", "BRPOPLPUSH", "BLMPOP", "BZPOPMIN", "BZPOPMAX", "BZMPOP"),
        *("WAIT", "WAITAOF", "REPLCONF"),
    )
)
_NOT_SHARED_SUBCOMMANDS: Final = {
    "CLIENT": frozenset(
        ("REPLY", "TRACKING", "CACHING", "SETNAME", "SETINFO", "NO-EVICT", "NO-TOUCH", "CAPA")
    ),
    "SCRIPT": frozenset(("DEBUG",)),
}


# Common commands that are safe with any arguments and so skip the check, with their call names.
SHARED: Final[dict[Any, str]] = {
    name: name.lower()
    for name in (
        *("GET", "SET", "DEL", "UNLINK", "EXISTS", "MGET", "MSET", "INCR", "INCRBY", "DECR"),
        *("EXPIRE", "PEXPIRE", "TTL", "PTTL", "HGET", "HSET", "HDEL", "HMGET", "HGETALL"),
        *("SADD", "SREM", "SISMEMBER", "SMEMBERS", "SCARD", "ZADD", "ZREM", "ZSCORE", "ZRANGE"),
        *("LPUSH", "RPUSH", "LPOP", "RPOP", "LRANGE", "LLEN", "EVALSHA", "XADD", "PUBLISH"),
    )
}


def why_not_shared(args: tuple[Any, ...]) -> str:
    """Return why a raw command is unsafe on a shared connection, or "" if it is safe."""
    parts = [arg.decode(errors="replace") if isinstance(arg, bytes) else str(arg) for arg in args]
    name = parts[0].upper() if parts else ""
    if not name:
        return "a command needs at least its name"
    subcommand = parts[1].upper() if len(parts) > 1 else ""
    if name in _NOT_SHARED or subcommand in _NOT_SHARED_SUBCOMMANDS.get(name, ()):
        return f"{name} changes or blocks the connection that all callers share"
    if name in ("XREAD", "XREADGROUP") and any(part.upper() == "BLOCK" for part in parts):
        return f"{name} with BLOCK would block the connection that all callers share"
    return ""
