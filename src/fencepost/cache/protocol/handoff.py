"""Pass a value that must not be cached from its loader to other waiters, in any process.

A change during a slow load makes the transaction of every waiter outdated. None of them may fill the
cache, so each would run the load itself. Instead, one runs it and hands the result to the others.

A waiter takes that result only if both of these hold:

1. The loader's transaction began after the last change that the waiter saw on arrival. The result
   therefore reflects every invalidation that finished before the waiter's call.
2. The load started after the waiter's arrival, so what the loader checks afterwards covers that call.

Each process converts its times to the server's clock, and rounds towards refusing. The lease only
avoids duplicate loads. Ordinary reads never look at these keys.
"""

import contextlib
import hashlib
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from fencepost._core import commands
from fencepost._core.backoff import Backoff
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost._serialization.codec import Undecodable
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol.context import CacheContext, Loader
from fencepost.cache.protocol.lease import LoadLease, RefreshState, renewing
from fencepost.cache.protocol.lookup import Lookups, Result
from fencepost.cache.protocol.publish import Candidate, load_without_lease
from fencepost.cache.protocol.view_check import OLD_SNAPSHOT, Arrival, ViewCheck
from fencepost.cache.scripts import SCRIPTS, Scripts, Value, Wait, Won
from fencepost.cache.views.view import SourceView
from fencepost.errors import FencepostError

_POLL_BACKOFF: Final = Backoff(0.005, 0.1)
_RESULT_MS: Final = 5_000
"""How long a result is kept for waiters that notice the change late."""


class Handoff:
    """One caller's part in a shared load. A server failure makes the caller load alone.

    Args:
        io: The port.
        prefix: The common start of the two Redis keys, with a hash tag.
        scripts: The Lua scripts.
        successor_lease: For loaders that do not renew their lease, the seconds for which one waiter
            takes over whenever it expires. With 0, all waiters then load.

    Attributes:
        offer: The token with which this caller owns or has requested the lease, if any.
    """

    def __init__(
        self, io: Port, prefix: str, scripts: Scripts = SCRIPTS, successor_lease: float = 0
    ) -> None:
        self._io = io
        self._scripts = scripts
        self._result_key = f"{prefix}:result"
        self.lease_key = f"{prefix}:lease"
        self.offer = ""
        self._successor_ms = int(successor_lease * 1000)
        self._has_sent = False
        self._clock_us = 0  # A reading of the server's clock.
        self._clock_received = 0.0

    async def receive(
        self, arrival: Arrival, lease: float, max_wait: Callable[[], float]
    ) -> bytes | None:
        """Return another caller's result, or None if this caller must load and then ``release``.

        ``max_wait`` returns the limit of the whole wait in seconds, and is called before each poll.
        """
        try:
            return await self._receive(arrival, lease, max_wait)
        except FencepostError:
            self.offer = ""
            return None

    async def _receive(
        self, arrival: Arrival, lease: float, max_wait: Callable[[], float]
    ) -> bytes | None:
        io = self._io
        began = sent = io.now()
        self._clock_us = await io.run(self._scripts.clock((self.lease_key,), ()))
        self._clock_received = io.now()
        changed_us = self._clock_us - _microseconds(sent - arrival.changed)
        arrived_us = self._clock_us - _microseconds(sent - arrival.at)
        offer = self.offer = self._header(arrival.began) + io.token()

        def join(lease_ms: int) -> Call[Any]:
            keys = (self.lease_key, self._result_key)
            return self._scripts.join(keys, (offer, changed_us, arrived_us, lease_ms))

        sent = io.now()
        reply = await io.run(join(int(lease * 1000)))
        polls = 0
        # No waiter takes over a released lease, so a loader that always fails builds no queue.
        while isinstance(reply, Wait) and io.now() < began + max_wait():
            expires = sent + (reply.left_ms - 1) / 1000  # The server rounds to milliseconds.
            await io.sleep(_POLL_BACKOFF.delay(polls, io.chance()))
            polls += 1
            sent = io.now()
            reply = await io.run(join(0))
            if self._successor_ms and not isinstance(reply, Wait | Value) and io.now() >= expires:
                reply = await io.run(join(self._successor_ms))
        if not isinstance(reply, Won):
            self.offer = ""
        return reply.entry.partition(b";")[2] if isinstance(reply, Value) else None

    def _header(self, began: float) -> str:
        """Return the earliest server times at which the transaction and the load can have begun."""
        began_us = self._clock_us - _microseconds(self._clock_received - began)
        return f"{began_us},{self._clock_us};"

    async def send(self, result: bytes, began: float) -> None:
        """Give the waiters a result that was read after the local time ``began``."""
        if self.offer and math.isfinite(began):
            record = self._header(began).encode() + result
            with contextlib.suppress(FencepostError):
                await self._io.run(commands.raw("SET", self._result_key, record, "PX", _RESULT_MS))
                self._has_sent = True

    async def release(self) -> None:
        """End this caller's load. Without a result, each waiter then runs its own."""
        if not self.offer:
            return
        with contextlib.suppress(FencepostError):  # The lease expires.
            if self._successor_ms and not self._has_sent:  # A successor may have the lease by now.
                await self._io.run(commands.raw("DEL", self.lease_key))
            else:
                await self._io.run(self._scripts.release((self.lease_key,), (self.offer,)))


def _microseconds(seconds: float) -> int:
    return round(seconds * 1_000_000)


# -- The load of a caller whose transaction became outdated during its call. See `handoff`.


async def is_outdated(
    io: Port, ctx: CacheContext, view: SourceView, keys: Collection[str], tags: Collection[str]
) -> bool:
    """Return whether the server confirms that a view predates a change."""
    try:
        reasons = await ViewCheck(io, ctx, view).private_keys(keys, tags)
    except FencepostError:
        return False
    return OLD_SNAPSHOT in reasons.values()


async def load_outdated(
    io: Port,
    ctx: CacheContext,
    pending: Lookups,
    load: Loader,
    read: ReadOptions,
    state: RefreshState,
    arrival: Arrival,
) -> dict[str, Result]:
    """Run or await one load for all such callers. The results are private and are not cached."""
    state.make_private()
    state.arrival = None  # A load that is repeated for a lagging source needs a new result.
    key = min(pending)
    keys = ctx.keys(key)
    handoff = Handoff(io, f"{keys.meta}:{_digest(ctx, pending, arrival, read)}", ctx.scripts)
    received = await handoff.receive(arrival, ctx.options.lease, lambda: ctx.options.max_wait)
    if received is not None:
        with contextlib.suppress(DecodeError, Undecodable):
            return _decode(ctx, received)
    if handoff.offer:
        # The refresh releases its leases after an error or a cancellation.
        state.leases = (LoadLease(key, replace(keys, lease=handoff.lease_key), handoff.offer, ""),)
    with renewing(io, ctx, state.leases):
        candidates, check = await load_without_lease(io, ctx, pending, load, read)
    results = {name: candidates[name].private_result(ctx, name, OLD_SNAPSHOT) for name in pending}
    if handoff.offer and check and await _is_shareable(candidates.values(), check, arrival):
        await handoff.send(_encode(results), check.began)
    await handoff.release()
    state.leases = ()
    return results


def _digest(ctx: CacheContext, keys: Collection[str], arrival: Arrival, read: ReadOptions) -> str:
    """Return a name that only callers with the same keys, tags, type and inputs have in common."""
    request = (sorted(keys), sorted(arrival.tags), ctx.codec.fingerprint, read.inputs)
    return hashlib.blake2b(ascii(request).encode(), digest_size=16).hexdigest()


async def _is_shareable(
    candidates: Collection[Candidate], check: ViewCheck, arrival: Arrival
) -> bool:
    """Return whether the values are committed, and carry nothing from their request."""
    if check.has_written() or any(candidate.private for candidate in candidates):
        return False
    # No waiter has checked the tags that the loader added.
    added = {tag for candidate in candidates for tag in candidate.tags} - set(arrival.tags)
    try:
        return await check.tags_unchanged(sorted(added))
    except FencepostError:
        return False


def _encode(results: Mapping[str, Result]) -> bytes:
    # The payload holds the value. The field only distinguishes a negative result.
    encoded = {}
    for key, result in results.items():
        encoded[key] = replace(result, value=None if result.value is None else True)
    return msgpack.encode(encoded)


def _decode(ctx: CacheContext, received: bytes) -> dict[str, Result]:
    results = msgpack.decode(received, type=dict[str, Result])
    return {key: replace(each.copy(ctx.codec), status="waited") for key, each in results.items()}
