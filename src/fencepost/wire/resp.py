"""Replies and errors: what the parser makes of bytes, and what each error says was done."""

from __future__ import annotations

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
    return hiredis.pack_command(tuple(strings))


def _float_to_str(arg: object) -> object:
    return float.__repr__(arg) if isinstance(arg, float) else arg


ASKING: Final = pack(("ASKING",))
BULK_BYTES: Final = 64 * 1024
"""A request or reply above this goes over a second connection, beside the small ones."""


class NotPrimary(ServerError):
    """READONLY: the server became a replica; STALELINK: a script of ours saw that it was one.

    Nothing was applied; reconnect, and greet whoever is there now.
    """


class NotReady(ServerError):
    """LOADING, BUSY, MASTERDOWN, TRYAGAIN, CLUSTERDOWN: nothing was applied; try again soon."""


class NoWrites(Overloaded):
    """NOREPLICAS, MISCONF: too few replicas follow the server, or its disk is full. Nothing was applied."""


class Moved(NotReady):
    """MOVED: another node of the cluster has the slot of these keys; nothing was applied.

    Args:
        message: The server's own words: ``MOVED slot host:port``.
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)
        _, slot, where = message.split(" ")[:3]
        self.slot = int(slot)
        self.host, _, port = where.rpartition(":")
        """Empty where the node does not know it: then it is the host that was asked."""
        self.port = int(port)

    def __str__(self) -> str:
        return f"{self.args[0]}: the server is a node of a cluster; give a redis+cluster:// URL"


class Asked(Moved):
    """ASK: the slot is on its way to another node, which has these keys by now, if anybody has."""


_NOT_READY: Final = ("LOADING", "BUSY", "MASTERDOWN", "TRYAGAIN", "CLUSTERDOWN")
_NO_WRITES: Final = ("NOREPLICAS", "MISCONF")
"""Too few replicas (``min-replicas-to-write``); a disk that is full or fails."""
# Redis 6.2 wraps an error that a script met:
# "ERR Error running script (…): @user_script:3: -READONLY You …"
_WRAPPED: Final = re.compile(r"^ERR Error running script .*?@user_script: ?\d+: -?(?=[A-Z]+ )")


def error_of(text: str) -> Exception:
    """The exception that an error reply becomes."""
    text = _WRAPPED.sub("", text)
    code = text.partition(" ")[0]
    if code == "NOSCRIPT":
        return ScriptMissing(text)
    if code in ("READONLY", "STALELINK"):
        return NotPrimary(text)
    if code == "MOVED":
        return Moved(text)
    if code == "ASK":
        return Asked(text)
    if code == "CROSSSLOT":
        return Refused(
            f"{text}. A cluster takes the keys of one call only if they share a slot: give them one "
            "hash tag, {like this}:a and {like this}:b, or send a call a key. Nothing was applied"
        )
    if code in _NOT_READY:
        return NotReady(text)
    if code == "OOM":
        return Overloaded(f"the server is out of memory and refused the request whole: {text}")
    if code in _NO_WRITES:  # of a script, its first write
        return NoWrites(f"the server takes no writes now and refused the request whole: {text}")
    return ServerError(text)


def make_reader() -> Any:
    """A parser whose error replies are exceptions (returned, not raised)."""
    return hiredis.Reader(protocolError=ConnectionError, replyError=error_of, notEnoughData=NOTHING)


class _Nothing:
    __slots__ = ()


NOTHING: Final = _Nothing()
Push: Final = hiredis.PushNotification


# Words that change the connection for everybody on it, or block it: refused on a shared link.
_NOT_SHARED: Final = frozenset(
    (
        *("AUTH", "HELLO", "RESET", "QUIT", "SELECT", "MONITOR", "SYNC", "PSYNC"),
        *("MULTI", "EXEC", "DISCARD", "WATCH", "UNWATCH", "READONLY", "READWRITE", "ASKING"),
        *("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"),
        *("BLPOP", "BRPOP", "BLMOVE", "BRPOPLPUSH", "BLMPOP", "BZPOPMIN", "BZPOPMAX", "BZMPOP"),
        *("WAIT", "WAITAOF", "REPLCONF"),
    )
)
_NOT_SHARED_SECOND: Final = {
    "CLIENT": frozenset(
        ("REPLY", "TRACKING", "CACHING", "SETNAME", "SETINFO", "NO-EVICT", "NO-TOUCH", "CAPA")
    ),
    "SCRIPT": frozenset(("DEBUG",)),
}


# Of these no form is refused, and to look at every word costs a fifth of a call: each with its name
# in a play.
SHARED: Final[dict[Any, str]] = {
    verb: verb.lower()
    for verb in (
        *("GET", "SET", "DEL", "UNLINK", "EXISTS", "MGET", "MSET", "INCR", "INCRBY", "DECR"),
        *("EXPIRE", "PEXPIRE", "TTL", "PTTL", "HGET", "HSET", "HDEL", "HMGET", "HGETALL"),
        *("SADD", "SREM", "SISMEMBER", "SMEMBERS", "SCARD", "ZADD", "ZREM", "ZSCORE", "ZRANGE"),
        *("LPUSH", "RPUSH", "LPOP", "RPOP", "LRANGE", "LLEN", "EVALSHA", "XADD", "PUBLISH"),
    )
}


def why_not_shared(words: tuple[Any, ...]) -> str:
    """Why a raw command can't go over the shared link; empty when it can."""
    parts = [w.decode(errors="replace") if isinstance(w, bytes) else str(w) for w in words]
    verb = parts[0].upper() if parts else ""
    if not verb:
        return "a command needs at least its name"
    second = parts[1].upper() if len(parts) > 1 else ""
    if verb in _NOT_SHARED or second in _NOT_SHARED_SECOND.get(verb, ()):
        return f"{verb} changes or blocks the connection that all callers share"
    if verb in ("XREAD", "XREADGROUP") and any(p.upper() == "BLOCK" for p in parts):
        return f"{verb} with BLOCK would block the connection that all callers share"
    return ""
