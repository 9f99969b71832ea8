"""The state of an exploration: snapshots of the server and cells for other shared state."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import chain
from typing import Any, NamedTuple, Protocol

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
            name.decode(): Stored(kind.decode(), has_ttl == b"1", _value(kind.decode(), elements))
            for name, kind, has_ttl, _, *elements in self._entries()
        }

    def without(self, *names: str) -> ServerState:
        """Return a copy of this state without the given keys."""
        kept = (entry for entry in self._entries() if entry[0].decode() not in names)
        return self._replace(words=tuple(chain.from_iterable(kept)))

    def _entries(self) -> Iterable[tuple[bytes, ...]]:
        """Yield the words of each key."""
        start = 0
        while start < len(self.words):
            body = start + _HEADER_FIELDS
            end = body + int(self.words[body - 1])
            yield self.words[start:end]
            start = end


def _value(kind: str, elements: list[bytes]) -> Any:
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
class Cell[T]:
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


# -- Environment events: key expiry, data loss, failover and clock changes.
#
# An event may happen between any two steps, or never. Each one is a pure function of the server's
# state.


@dataclass(frozen=True, slots=True)
class Move:
    """An environment event for ``Scenario.environment``.

    Args:
        choices: ``choices(state, memory)`` yields each possible outcome as a tuple of its label,
            the new server state and the memory for the next call. The first memory is None.
        times: The maximum number of occurrences in one run.
        live: A command that re-execution sends instead of restoring a state.
    """

    choices: Callable[[ServerState, Any], Iterable[tuple[str, ServerState, Any]]]
    times: int = 1
    live: tuple[str, ...] = ()


def _short(key: str) -> str:
    """Return a key without its hash tag prefix, for use in schedules."""
    _, brace, rest = key.partition("}:")
    return rest if brace and rest else key


def expiry(times: int = 1, only: Callable[[str], bool] = lambda key: True) -> Move:
    """Return an event in which a key with a TTL expires or is evicted.

    Args:
        times: The maximum number of keys that expire in one run.
        only: Selects the keys that may expire, by name.
    """

    def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
        for name, stored in state.by_name().items():
            if stored.volatile and only(name):
                yield f"expire({_short(name)})", state.without(name), None

    return Move(choices, times)


def delete(key: str, times: int = 1) -> Move:
    """Return an event that deletes ``key``, whether or not it has a TTL."""

    def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
        if key in state.by_name():
            yield f"delete({_short(key)})", state.without(key), None

    return Move(choices, times)


def _always(label: str, change: Callable[[ServerState], ServerState], times: int) -> Move:
    """Return an event that can occur in every state, and has one outcome."""
    return Move(lambda state, memory: [(label, change(state), None)], times)


def flush_all(times: int = 1) -> Move:
    """Return a FLUSHALL event, which deletes all keys and keeps the server's identity."""
    return _always("flushall", lambda state: state._replace(words=()), times)


def script_flush(times: int = 1) -> Move:
    """Return a SCRIPT FLUSH event. It has an effect only in ``reexecute``."""
    return replace(_always("script_flush", lambda state: state, times), live=("SCRIPT", "FLUSH"))


def _with_new_identity(state: ServerState, hidden: bool = False) -> ServerState:
    run_id, _, replication = state.identity.partition(":")
    identity = f"{int(run_id, 16) + 1:x}:{int(replication, 16) + 1:x}"
    return state._replace(identity=identity, greeted=state.greeted if hidden else identity)


def restart_empty(times: int = 1) -> Move:
    """Return an event in which the server restarts with a new identity and no data."""
    return _always("restart", lambda state: _with_new_identity(state._replace(words=())), times)


def failover(hidden: bool = False) -> Move:
    """Return a two-step event in which a replica falls behind and is later promoted.

    Args:
        hidden: Model a proxy that keeps connections open. Clients then assume the old server
            identity until a third step, ``reconnect``.
    """

    def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
        if memory is None:
            yield "replica_stops", state, ("replica", state.words)
        elif memory[0] == "replica":
            yield "failover", _with_new_identity(state, hidden)._replace(words=memory[1]), ("done",)
        else:
            yield "reconnect", state._replace(greeted=state.identity), ("done",)

    return Move(choices, 3 if hidden else 2)


def tick(milliseconds: int | timedelta, times: int = 1) -> Move:
    """Return an event that moves the server's clock forward, or back if negative.

    Moving the clock expires no keys. Use ``expiry`` for that.
    """
    if isinstance(milliseconds, timedelta):
        milliseconds = milliseconds // timedelta(milliseconds=1)

    def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
        yield f"tick({milliseconds})", state._replace(clock_ms=state.clock_ms + milliseconds), None

    return Move(choices, times)
