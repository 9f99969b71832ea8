"""The state of an exploration: snapshots of the server and cells for other shared state."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

T = TypeVar("T")
_HEADER_FIELDS = 4  # The fields that precede each key's elements in ServerState.words.


class Stored(NamedTuple):
    """A key's Redis type, whether it has a TTL, and its decoded value."""

    kind: str
    volatile: bool
    value: Any


class ServerState(NamedTuple):
    """An immutable snapshot of everything that a script can observe.

    Args:
        words: All keys in sorted order, flattened. Each key contributes its name, its type, a TTL
            flag, the number of elements and the elements.
        clock_ms: The time that ``TIME`` returns.
        identity: The server's ``run_id:replication_id``, both in hexadecimal.
        greeted: The identity that clients saw in their last handshake. It differs from ``identity``
            only after a failover that a proxy has hidden.
        policy: The server's ``maxmemory-policy``.
    """

    words: tuple[bytes, ...] = ()
    clock_ms: int = 1_000_000
    identity: str = "a0:b0"
    greeted: str = "a0:b0"
    policy: str = "noeviction"

    def by_name(self) -> dict[str, Stored]:
        """Return all keys by name."""
        return {
            name: Stored(kind, volatile, _value(kind, elements))
            for name, kind, volatile, elements in self._entries()
        }

    def without(self, *names: str) -> ServerState:
        """Return a copy of this state without the given keys."""
        words: list[bytes] = []
        for name, kind, volatile, elements in self._entries():
            if name not in names:
                words += (
                    name.encode(),
                    kind.encode(),
                    b"1" if volatile else b"0",
                    str(len(elements)).encode(),
                    *elements,
                )
        return self._replace(words=tuple(words))

    def _entries(self) -> Iterable[tuple[str, str, bool, tuple[bytes, ...]]]:
        offset = 0
        while offset < len(self.words):
            start = offset + _HEADER_FIELDS
            name, kind, has_ttl, size = self.words[offset:start]
            offset = start + int(size)
            yield name.decode(), kind.decode(), has_ttl == b"1", self.words[start:offset]


def _value(kind: str, elements: tuple[bytes, ...]) -> Any:
    texts = [element.decode(errors="surrogateescape") for element in elements]
    match kind:
        case "string":
            return texts[0]
        case "hash":
            return dict(zip(texts[::2], texts[1::2], strict=True))
        case "zset":
            return {
                member: float(score) for score, member in zip(texts[::2], texts[1::2], strict=True)
            }
        case "set":
            return frozenset(texts)
        case _:
            return texts


class Restorable(Protocol):
    """Shared state that the explorer saves and restores through the ``state`` attribute."""

    state: Any


def restore(cells: Sequence[Restorable], states: Sequence[Any]) -> None:
    """Give each cell an earlier state."""
    for cell, state in zip(cells, states, strict=True):
        cell.state = state


@contextmanager
def restoring(cells: Sequence[Restorable]) -> Iterator[None]:
    """Return the cells to their current states at the end of the block."""
    states = [cell.state for cell in cells]
    try:
        yield
    finally:
        restore(cells, states)


@dataclass(slots=True)
class Cell(Generic[T]):
    """A shared variable in a scenario, such as the database row behind a cache.

    Args:
        state: The initial value. Values must be immutable and hashable.
    """

    state: T

    def get(self) -> T:
        """Return the value. Use ``await io.call(cell.get)`` to make the read a step."""
        return self.state

    def set(self, state: T) -> None:
        """Replace the value. Use ``await io.call(cell.set, 2)`` to make the write a step."""
        self.state = state


@dataclass(slots=True)
class View:
    """The state that a check receives. The scenario's cells are restored to the same point.

    Args:
        server: The server's state.
        results: The return value or exception of each finished actor.
        ended: Whether all actors have finished.
    """

    server: ServerState
    results: Mapping[str, Any] = field(default_factory=dict)
    ended: bool = False
    _keys: dict[str, Stored] | None = None

    @property
    def keys(self) -> dict[str, Stored]:
        """All keys of the server by name."""
        if self._keys is None:
            self._keys = self.server.by_name()
        return self._keys

    def value(self, key: str, default: Any = None) -> Any:
        """Return a key's decoded value, or ``default`` if the key does not exist."""
        found = self.keys.get(key)
        return default if found is None else found.value


def frozen(value: Any) -> Hashable:
    """Convert a raw reply to a hashable value."""
    return tuple(map(frozen, value)) if isinstance(value, list) else value
