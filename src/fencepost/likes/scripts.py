"""The scripts of the like cache, and their replies as typed values."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, TypeAlias

from fencepost._core.script import Script, load_script
from fencepost.journal import scripts as journal
from fencepost.journal.scripts import Claimed, Closed, Due, EpochConflict, EpochRecord, Opened

HEADER_FIELD: Final = "#"
"""The token field for a load of the whole header, and the prefix of the metadata fields."""

# The metadata fields of a header. The scripts also keep "#born", the time of the load.
EPOCH: Final = "#e"
COUNT: Final = "#n"
FULL: Final = "#full"  # Present if the header holds every liker.
GONE: Final = "#gone"  # Present if the header is a tombstone.
DELETED: Final = "2"  # The value of GONE after forget_item. "1" means that SQL had no such item.
PACKED_SUFFIX: Final = "p"  # Follows the epoch in a packed header. See protocol/packing.py.


@dataclass(frozen=True, slots=True)
class Gone:
    """The item does not exist."""


@dataclass(frozen=True, slots=True)
class Cold:
    """The count or the user's state is not cached."""


@dataclass(slots=True, unsafe_hash=True)  # Created per like. A frozen class is three times slower.
class Same:
    """Nothing changed. ``version`` is the user's journal entry, or empty if there is none."""

    count: int
    version: str


@dataclass(slots=True, unsafe_hash=True)
class Done:
    """The change was applied. ``version`` is its journal entry."""

    count: int
    version: str


@dataclass(frozen=True, slots=True)
class Dirty:
    """The item is not cached but has pending changes, so it must be flushed before a load."""


@dataclass(frozen=True, slots=True)
class Token:
    """A load may fill ``field`` until ``token`` is revoked. Several users have a word each."""

    token: str
    field: str


@dataclass(frozen=True, slots=True)
class Revoked:
    """A load was rejected, because a flush, an eviction or an invalidation revoked its token."""


@dataclass(frozen=True, slots=True)
class Filled:
    """The missing states were cached. ``fields`` is the new size of the header."""

    fields: int


@dataclass(frozen=True, slots=True)
class Inspection:
    """An item's header and journal at a fencing token. ``listed`` means a flush is scheduled."""

    fence: int
    listed: bool
    header: tuple[tuple[str, str], ...]
    journal: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class Invalidated:
    """The header was dropped and the journal was kept."""


@dataclass(frozen=True, slots=True)
class Evicted:
    """``count`` user states were dropped from the header."""

    count: int


@dataclass(frozen=True, slots=True)
class Packing:
    """A background load may go on. The header has ``buckets`` buckets."""

    buckets: int


@dataclass(frozen=True, slots=True)
class Complete:
    """The header holds every liker."""


class Reservation(Enum):
    """The reply to a request for a share of ``LikeOptions.memory``."""

    GRANTED = b"RESERVED"
    BUSY = b"BUSY"
    NO_ROOM = b"NOROOM"


SetReply: TypeAlias = Closed | Cold | Same | Done
TurnReply: TypeAlias = dict[str, bytes] | str | None
"""The queued requests by token if the caller has the turn, or a receipt, or None if it must wait."""

_REPLY_TYPES: Final[dict[str, Any]] = {
    **journal.REPLY_TYPES,
    "GONE": Gone,
    "COLD": Cold,
    "SAME": Same,
    "DONE": Done,
    "DIRTY": Dirty,
    "TOKEN": Token,
    "REFUSED": Revoked,
    "PACKING": Packing,
    "COMPLETE": Complete,
    "FILLED": Filled,
    "INVALIDATED": Invalidated,
    "EVICTED": Evicted,
}


def read_version(version: str) -> tuple[bool, tuple[int, int]]:
    """Parse a journal entry, ``state:epoch.seq``, into ``(liked, (epoch, seq))``."""
    epoch, seq = version[2:].split(".")
    return version[0] == "1", (int(epoch), int(seq))


_parse_reply: Final = journal.reader(_REPLY_TYPES)


def _parse_set(reply: bytes | list[Any]) -> Any:
    if isinstance(reply, bytes):  # DONE is the common reply, and a string is cheaper than a table.
        _, count, version = reply.decode().split(" ")
        return Done(int(count), version)
    return _parse_reply(reply)


def _parse_set_many(reply: list[Any]) -> list[Any]:
    return [
        Done(entry[1], entry[2].decode()) if entry[0] == b"DONE" else _parse_reply(entry)
        for entry in reply
    ]


def _parse_ack(reply: list[Any]) -> Any:
    if reply[0] != b"ACKED":
        return _parse_reply(reply)
    return [*zip(reply[1::2], reply[2::2], strict=True)]


def _parse_turn(reply: list[Any]) -> TurnReply:
    if reply[0] == b"TURN":
        return dict(zip(map(bytes.decode, reply[1][::2]), reply[1][1::2], strict=True))
    return reply[1].decode() if reply[0] == b"RECEIPT" else None


def _parse_inspection(reply: list[Any]) -> Any:
    if reply[0] != b"INSPECTED":
        return _parse_reply(reply)
    hashes = [[value.decode() for value in flat] for flat in reply[3:5]]
    return Inspection(
        reply[1], bool(reply[2]), *(tuple(zip(h[::2], h[1::2], strict=True)) for h in hashes)
    )


_parse_claim: Final = journal.claim_reader(bytes.decode)


@dataclass(frozen=True, slots=True)
class Scripts:
    """All scripts of a like cache. Negative controls replace them with mutants."""

    look: Script[EpochRecord]
    open: Script[Opened | EpochConflict]
    set: Script[SetReply]
    set_many: Script[list[SetReply]]
    begin: Script[Closed | Gone | Dirty | Token]
    fill: Script[Closed | Revoked | Dirty | Gone | Filled]
    read: Script[list[bytes]]
    probe: Script[list[int]]
    reserve: Script[list[Reservation]]
    pack_begin: Script[Revoked | Complete | Packing]
    pack: Script[Revoked | Complete | Packing]
    due: Script[Due]
    claim: Script[Closed | Claimed]
    ack: Script[Closed | list[tuple[int, int]]]
    invalidate: Script[Invalidated]
    forget: Script[Closed | Gone]
    evict: Script[Evicted]
    inspect: Script[Closed | Inspection]


def _load(name: str, parse: Any = _parse_reply) -> Script[Any]:
    return load_script(__package__, name, parse, journal.PACKAGE)


MARK: Final[Script[int]] = _load("mark", int)
HEADROOM: Final[Script[int]] = _load("headroom", int)
TAKE_TURN: Final[Script[TurnReply]] = _load("take_turn", _parse_turn)
END_TURN: Final[Script[int]] = _load("end_turn", int)
SCRIPTS: Final = Scripts(
    look=journal.LOOK,
    open=journal.OPEN,
    set=_load("set", _parse_set),
    set_many=_load("set_many", _parse_set_many),
    begin=_load("begin"),
    fill=_load("fill"),
    read=_load("read", bytes.split),
    probe=_load("probe", list),
    reserve=_load("reserve", lambda reply: [*map(Reservation, reply)]),
    pack_begin=_load("pack_begin"),
    pack=_load("pack"),
    due=journal.DUE,
    claim=load_script(journal.PACKAGE, "claim", _parse_claim),
    ack=_load("ack", _parse_ack),
    invalidate=_load("invalidate"),
    forget=_load("forget"),
    evict=_load("evict"),
    inspect=_load("inspect", _parse_inspection),
)
