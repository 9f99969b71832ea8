"""The cache's Lua scripts and their parsed replies. Each class is named after its reply code."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final

from fencepost._core.script import Script, load_script
from fencepost.journal import scripts as journal
from fencepost.journal.scripts import Claimed, Closed, Due, EpochConflict, EpochRecord, Opened


@dataclass(frozen=True, slots=True)
class Won:
    """The lease was granted."""


@dataclass(frozen=True, slots=True)
class Value:
    """The entry has changed since the caller read it."""

    entry: bytes


@dataclass(frozen=True, slots=True)
class Wait:
    """The load with the token ``owner`` has the lease, which expires in ``left_ms``."""

    left_ms: int
    owner: str


@dataclass(frozen=True, slots=True)
class Renewed:
    """The lease was renewed."""


@dataclass(frozen=True, slots=True)
class Released:
    """The lease was released."""


@dataclass(frozen=True, slots=True)
class Lost:
    """The caller no longer owns the lease. Only ``renew`` gives a reason."""

    reason: str = ""


@dataclass(frozen=True, slots=True)
class Published:
    """The entry was stored."""


@dataclass(frozen=True, slots=True)
class Rejected:
    """The entry was not stored: ``invalidated``, ``expired``, ``successor`` or ``writing``."""

    reason: str


@dataclass(frozen=True, slots=True)
class Older:
    """The entry was not stored, because the cache has seen this newer revision."""

    revision: str


@dataclass(frozen=True, slots=True)
class Invalidated:
    """The entry was invalidated and its lease was revoked."""


@dataclass(frozen=True, slots=True)
class Begun:
    """A write intent was registered. ``state`` is ``alone``, or ``shared`` if writes overlap."""

    state: str


@dataclass(frozen=True, slots=True)
class Forgotten:
    """A write ended by removing the entry."""


@dataclass(frozen=True, slots=True)
class Discarded:
    """The unreadable entry was deleted."""


@dataclass(frozen=True, slots=True)
class Put:
    """The value was cached and journaled. ``version`` has the form ``epoch.sequence``."""

    version: str


@dataclass(frozen=True, slots=True)
class Acked:
    """A save was acknowledged. ``left`` is 1 if a newer value remains in the journal."""

    left: int


@dataclass(frozen=True, slots=True)
class Deferred:
    """The value was scheduled for a retry after ``tries`` failed saves."""

    tries: int


@dataclass(frozen=True, slots=True)
class Aside:
    """The value was dead-lettered."""


@dataclass(frozen=True, slots=True)
class Full:
    """The shard has no room for another dead letter."""


@dataclass(frozen=True, slots=True)
class Touched:
    """The entry's TTL was restarted."""


@dataclass(frozen=True, slots=True)
class Changed:
    """Nothing was done, because the stored data is no longer what the caller saw."""


_REPLY_TYPES: Final[dict[bytes, Any]] = {
    kind.__name__.upper().encode(): kind
    for kind in (
        *(Won, Value, Wait, Renewed, Released, Lost, Published, Rejected, Older),
        *(Invalidated, Begun, Forgotten, Discarded, Touched, Changed),
        *(Put, Acked, Deferred, Aside, Full, Closed),
    )
}


_CONSTANT_REPLIES: Final = {code: kind() for code, kind in _REPLY_TYPES.items() if not fields(kind)}


def _parse_reply(reply: list[Any]) -> Any:
    if (constant := _CONSTANT_REPLIES.get(reply[0])) is not None:
        return constant
    kind = _REPLY_TYPES[reply[0]]
    values = reply[1 : 1 + len(fields(kind))]
    if kind is Value:
        return Value(*values)
    return kind(*(value.decode() if isinstance(value, bytes) else value for value in values))


def _load(name: str) -> Script[Any]:
    return load_script(__package__, name, _parse_reply, journal.PACKAGE)


@dataclass(frozen=True, slots=True)
class Scripts:
    """The scripts of a cache. Tests substitute mutants to show that each check is needed."""

    claim: Script[Won | Value | Wait]
    renew: Script[Renewed | Lost]
    release: Script[Released | Lost]
    publish: Script[Published | Rejected | Older]
    invalidate: Script[Invalidated]
    set: Script[Published | Older]
    touch: Script[Touched | Changed]
    discard: Script[Discarded | Changed]
    stamp: Script[str]
    expire_tag: Script[Invalidated]
    unchanged_for: Script[float]
    block: Script[Begun]
    write_begin: Script[Begun]
    write_end: Script[Published | Forgotten]


SCRIPTS: Final = Scripts(
    **{
        name: _load(name)
        for name in Scripts.__dataclass_fields__
        if name not in ("stamp", "unchanged_for")
    },
    stamp=load_script(__package__, "stamp", lambda reply: reply.decode()),
    unchanged_for=load_script(__package__, "unchanged_for", lambda micros: micros / 1e6),
)


@dataclass(frozen=True, slots=True)
class BehindScripts:
    """The scripts of write-behind. Tests substitute mutants to show that each check is needed."""

    look: Script[EpochRecord]
    open: Script[Opened | EpochConflict]
    due: Script[Due]
    claim: Script[Closed | Claimed]
    put: Script[Closed | Put]
    ack: Script[Closed | Acked]
    defer: Script[Closed | Deferred | Changed]
    set_aside: Script[Closed | Aside | Full | Changed]
    replay: Script[Put | Changed]


BEHIND: Final = BehindScripts(
    look=journal.LOOK,
    open=journal.OPEN,
    due=journal.DUE,
    claim=load_script(journal.PACKAGE, "claim", journal.claim_reader(bytes)),
    **{name: _load(name) for name in ("put", "ack", "defer", "set_aside", "replay")},
)
