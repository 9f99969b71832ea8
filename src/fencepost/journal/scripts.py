"""The scripts that all journals share, and their replies as typed values."""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Any, Final

from fencepost._core.script import Script, load_script

PACKAGE: Final = __package__
"""The package whose Lua snippets other features include."""


@dataclass(frozen=True, slots=True)
class Closed:
    """The shard is not open at the caller's epoch. ``epoch`` is the current one, or empty."""

    epoch: str


@dataclass(frozen=True, slots=True)
class EpochRecord:
    """A shard's epoch record, and the server that returned it.

    Args:
        epoch: The stored epoch. It is empty if there is no record.
        identity: The server that opened the epoch. It is empty if the record is incomplete.
        server: The identity of the server that replied.
        format: The journal format.
        committed_fence: The greatest fencing token known to be committed in this epoch.
    """

    epoch: str
    identity: str
    server: str
    format: str = "1"
    committed_fence: int = 0


@dataclass(frozen=True, slots=True)
class Opened:
    """The epoch record was written."""


@dataclass(frozen=True, slots=True)
class EpochConflict:
    """The epoch record changed after it was read. It now holds ``epoch``."""

    epoch: str


@dataclass(frozen=True, slots=True)
class Due:
    """The items to flush now, and the milliseconds until another is due (-1 if there is none)."""

    wait_ms: int
    items: tuple[str, ...]

    @property
    def is_empty(self) -> bool:
        """Whether the shard has no pending item at all."""
        return self.wait_ms < 0 and not self.items


@dataclass(frozen=True, slots=True)
class Journal:
    """The claimed (field, value) entries of one item. ``whole`` is True if there are no others."""

    whole: bool
    entries: tuple[tuple[str, Any], ...]


@dataclass(frozen=True, slots=True)
class Claimed:
    """A fencing token, the server time of the claim, and a journal per requested item."""

    fence: int
    at_ms: int
    journals: tuple[Journal, ...]


REPLY_TYPES: Final[dict[str, Any]] = {"CLOSED": Closed, "OPEN": Opened, "OTHER": EpochConflict}


def reader(types: dict[str, Any]) -> Callable[[list[Any]], Any]:
    """Return a parser that builds the dataclass which ``types`` lists for a reply's code."""
    by_code = {code.encode(): (cls, 1 + len(fields(cls))) for code, cls in types.items()}

    def parse(reply: list[Any]) -> Any:
        cls, end = by_code[reply[0]]
        return cls(*[value.decode() if type(value) is bytes else value for value in reply[1:end]])

    return parse


_parse_reply: Final = reader(REPLY_TYPES)


def claim_reader(decode: Callable[[bytes], Any]) -> Callable[[list[Any]], Closed | Claimed]:
    """Return a parser for the claim script that converts entry values with ``decode``."""

    def parse(reply: list[Any]) -> Closed | Claimed:
        if reply[0] != b"CLAIMED":
            closed: Closed = _parse_reply(reply)
            return closed
        _, fence, at_ms, *batches = reply
        journals = []
        for whole, *flat in batches:
            entries = zip(map(bytes.decode, flat[::2]), map(decode, flat[1::2]), strict=True)
            journals.append(Journal(bool(whole), tuple(sorted(entries))))
        return Claimed(fence, at_ms, tuple(journals))

    return parse


def _parse_due(reply: list[Any]) -> Due:
    return Due(reply[0], tuple(item.decode() for item in reply[1:]))


def _parse_record(reply: list[Any]) -> EpochRecord:
    epoch, identity, server, version = map(bytes.decode, reply[:-1])
    return EpochRecord(epoch, identity, server, version, reply[-1])


LOOK: Final[Script[EpochRecord]] = load_script(PACKAGE, "look", _parse_record)
OPEN: Final[Script[Opened | EpochConflict]] = load_script(PACKAGE, "open", _parse_reply)
DUE: Final[Script[Due]] = load_script(PACKAGE, "due", _parse_due)
STALL: Final[Script[int]] = load_script(PACKAGE, "stall", int)
