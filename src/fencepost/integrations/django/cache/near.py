"""The near cache of an alias, for the keys that its settings name.

The rules of ``fencepost.cache.near`` apply, with these differences:

- Only signed pickles are kept. An integer may be a counter, so it always comes from the server.
- The guard reports each call of this process when it has ended, and the call's keys are then dropped.
- No copy is used while a server is down or a deletion is owed, because that deletion may cover it.
"""

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from time import monotonic
from typing import Any, Final, cast

from django.core.signals import setting_changed
from django.http import HttpResponseBase
from msgspec import Struct

from fencepost._core import commands
from fencepost._core.iterables import batches
from fencepost.cache.near import NearCache
from fencepost.cache.protocol.lease import inside_loader
from fencepost.errors import ClientClosed
from fencepost.integrations.django import clients
from fencepost.integrations.django.cache import protocol, serializer
from fencepost.integrations.django.cache.options import NearSettings
from fencepost.integrations.django.cache.protocol import MISSING
from fencepost.integrations.django.outages import Guard
from fencepost.port import Call, Port

_READS: Final = frozenset({"get", "mget", "pttl", "inspect"})
_NO_EXPIRY: Final = -1


class _Copy(Struct):
    """A verified pickle, and its value once that is shared."""

    stored: bytes
    shared: Any = MISSING


class Near:
    """The copies of one alias. All of its backend objects in a process share them.

    Args:
        guard: The ports of the alias's server.
        settings: The alias's ``near`` option.
        starts: The prefixes after ``KEY_FUNCTION``. The server reports the changes under these.
    """

    def __init__(self, guard: Guard, settings: NearSettings, starts: Iterable[str]) -> None:
        self._client, self._health = guard.client, guard.health
        self._prefixes = settings.prefixes
        self._shares_values = settings.options.values == "shared"
        self._starts = _widest(starts)
        self._copies = NearCache(
            settings.options, str, self._track, size_of=lambda copy: len(copy.stored)
        )
        self._reopen()
        self._client._caches.add(self)  # noqa: SLF001 - The client calls _reopen().

    def _reopen(self) -> None:
        """Follow a client that was opened again. A test may have given it another namespace."""
        prefix = protocol.entry_prefix(self._client.namespace)
        self._tracked = tuple(prefix + start for start in self._starts)
        self._copies.reopen()

    def _track(self) -> None:
        with contextlib.suppress(ClientClosed):  # The read that follows raises it.
            self._client._track(self._tracked, self._copies)

    def serves(self, key: object) -> bool:
        """Return whether the caller may get a copy of a key, as it has passed that key."""
        is_named = isinstance(key, str) and key.startswith(self._prefixes)
        return is_named and not (self._health.failing or inside_loader())

    def recall(self, name: str) -> Any:
        """Return the value of a Redis key's copy, or ``MISSING``."""
        copies = self._copies
        if monotonic() >= copies.fork_check_due:
            copies.check_for_fork()
        if (copy := copies.get(name)) is None:
            return MISSING
        if (value := copy.shared) is MISSING:
            value = serializer.load_signed(copy.stored, MISSING)
            # Middleware adds one visitor's cookies to the response that cache_page returns.
            if self._shares_values and not isinstance(value, HttpResponseBase):
                copy.shared = value
        return value

    async def fetch(self, io: Port, key: str) -> bytes | None:
        """Do what ``protocol.fetch`` does, and keep a copy."""
        sent = io.now()
        if (reservation := self._reserve(key)) is None:
            return await protocol.fetch(io, key)
        calls: list[Call[Any]] = [commands.get(key), _lifetime(key)]
        stored, ttl_ms = await io.all(calls)
        self._keep(io, key, reservation, stored, sent, ttl_ms)
        return cast("bytes | None", stored)

    async def get_many[T](self, io: Port, keys: Mapping[str, T]) -> dict[T, Any]:
        """Do what ``protocol.get_many`` does, and request only the values that have no copy."""
        served = {name for name, key in keys.items() if self.serves(key)}
        if not served:
            return await protocol.get_many(io, keys)
        values = {name: self.recall(name) if name in served else MISSING for name in keys}
        for batch in batches(name for name, value in values.items() if value is MISSING):
            sent = io.now()
            reserved = {name: self._reserve(name) for name in batch if name in served}
            timed = [name for name in reserved if reserved[name] is not None]
            replies = await protocol.fetch_many(io, batch, [*map(_lifetime, timed)])
            stored = dict(zip(batch, replies, strict=False))
            for name, ttl_ms in zip(timed, replies[len(batch) :], strict=True):
                self._keep(io, name, reserved[name], stored[name], sent, ttl_ms)
            values.update((name, serializer.loads(name, stored[name], MISSING)) for name in batch)
        return {keys[name]: value for name, value in values.items() if value is not MISSING}

    def _reserve(self, name: str) -> object | None:
        # The server reports no changes of a key with another version.
        return self._copies.reserve(name) if name.startswith(self._tracked) else None

    def _keep(
        self, io: Port, name: str, reservation: object, stored: Any, sent: float, ttl_ms: int
    ) -> None:
        left = 0.0  # This only ends the reservation.
        if stored is not None and serializer.is_signed(name, stored):
            left = math.inf if ttl_ms == _NO_EXPIRY else sent + ttl_ms / 1000 - io.now()
        self._copies.store(name, reservation, _Copy(stored), sent, left)

    def after_calls(self, calls: Sequence[Call[Any]]) -> None:
        """Drop the copies that some calls of this process may have outdated."""
        for call in calls:
            if call.script is protocol.RECORD_PATTERN:
                self.clear()  # The scan will not find a key that another process has just deleted.
            elif call.verb not in _READS:
                for name in call.keys or call.args[1:2]:
                    if isinstance(name, str) and name.startswith(self._tracked):
                        self._copies.drop(name)

    def clear(self) -> None:
        """Drop all copies."""
        self._copies.clear()

    def stats(self) -> dict[str, Any]:
        """Return the statistics of the near cache."""
        return self._copies.stats()


def near_of(guard: Guard, settings: NearSettings, starts: tuple[str, ...]) -> Near:
    """Return the process's object for these arguments of ``Near``."""
    known: dict[Any, Any] = guard.near_caches
    identity = settings, starts
    near: Near = known.get(identity) or known.setdefault(identity, Near(guard, settings, starts))
    return near


def clear_all() -> None:
    """Drop the copies of every alias."""
    for guard in [*clients._guards.values()]:  # noqa: SLF001
        for near in [*guard.near_caches.values()]:
            near.clear()


def _lifetime(name: str) -> Call[int]:
    """Read a key's TTL. The server can report an expiry late, so a copy needs its own deadline."""
    return commands.read("PTTL", name)


def _widest(prefixes: Iterable[str]) -> list[str]:
    """Leave out each prefix that another one covers. The server refuses to track both."""
    kept: list[str] = []
    for prefix in sorted(prefixes):
        if not prefix.startswith(tuple(kept)):
            kept.append(prefix)
    return kept


def _follow_secret_key(setting: str, **_: object) -> None:
    if setting.startswith("SECRET_KEY"):
        clear_all()


setting_changed.connect(_follow_secret_key)
