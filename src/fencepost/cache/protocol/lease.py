"""The resources of a refresh: its leases, their renewal, and a slot of the load limiter."""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Final

from msgspec import Struct

from fencepost._core.keys import CacheKeys
from fencepost._core.port import Port, Task, Waiter
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol.context import UNREACHABLE, CacheContext, CallLater, Limiter, run_all
from fencepost.cache.protocol.current_load import LoadContext, limiter_for, skips_queue
from fencepost.cache.scripts import Lost
from fencepost.cache.view import SourceView
from fencepost.errors import FencepostError

SHARED_LOADS: Final = 2
"""A caller waits for at most this many loads that are not stored. It then runs its own."""
_RENEWALS_PER_LEASE: Final = 3


class LoadLease(Struct, frozen=True, gc=False):
    """The right to publish one key. ``seen`` is the token of the entry to replace, if any."""

    key: str
    keys: CacheKeys
    token: str
    seen: str

    def script_keys(self) -> tuple[str, str, str]:
        """Return the keys of the ``renew`` and ``publish`` scripts."""
        return self.keys.entry, self.keys.lease, self.keys.meta


class RefreshState(Struct):
    """The progress of a refresh. Code that interrupts the refresh uses it to clean up.

    Attributes:
        leases: Leases that the refresh owns or has requested.
        claimed_at: Local time when the last claim was sent.
        renewed_at: Local time when the last successful claim or renewal was sent.
        wait_until: Local deadline for waiting on other loads. 0 means ``wait`` seconds from now.
        loads: Number of loads that were started under a lease.
        load: The context that the loader sees.
        limiter: The limiter in which the refresh occupies a slot.
        waiter: The subscription to ``channel``, while the refresh waits for another load.
        reclaimed: Whether leases were already released once because a claim's reply was slow.
        view: What the loader can see of its database, if it uses its caller's transaction.
        private: Whether the refresh can no longer serve any caller but its own.
        on_private: Called when it becomes private, so that other callers stop waiting for it.
        lag_waits: Number of loads that were repeated because the source lagged.
        floors: The revision that each key had to reach when its source first lagged.
        waited_for: Number of loads that the caller waited for in vain before this refresh.
        wasted: Number of loads that the refresh had started when it became private.
        closed: Whether its load has no lease, and so cannot serve a caller that arrives now.
    """

    leases: tuple[LoadLease, ...] = ()
    claimed_at: float = 0.0
    renewed_at: float = 0.0
    wait_until: float = 0.0
    loads: int = 0
    load: LoadContext | None = None
    limiter: Limiter | None = None
    waiter: Waiter | None = None
    channel: str = ""
    reclaimed: bool = False
    view: SourceView | None = None
    private: bool = False
    on_private: Callable[[], None] | None = None
    lag_waits: int = 0
    floors: dict[str, int] | None = None
    waited_for: int = 0
    wasted: int = 0
    closed: bool = False

    def make_private(self) -> None:
        """Let the callers that share this refresh continue without it."""
        if not self.private:
            self.private, self.wasted = True, self.loads
        if self.on_private is not None:
            self.on_private()

    def unsubscribe(self) -> None:
        """Close the pub/sub waiter, if there is one."""
        waiter, self.waiter = self.waiter, None
        if waiter is not None:
            waiter.close()

    def release_slot(self) -> None:
        """Release the limiter slot, if there is one."""
        limiter, self.limiter = self.limiter, None
        if limiter is not None:
            limiter.release()

    def raised_by_loader(self, error: Exception) -> bool:
        """Return whether the loader raised ``error``. Loaders can raise fencepost errors too."""
        return self.load is not None and error is self.load.error


async def admit(io: Port, ctx: CacheContext, read: ReadOptions, state: RefreshState) -> bool:
    """Acquire a slot for a load. If this returns False, the leases have been released.

    A refresh never queues for a slot while it owns a lease, because the loads that occupy the slots
    may be waiting for that key.
    """
    if not state.reclaimed and io.now() - state.renewed_at > ctx.options.lease / 2:
        # The reply was so slow that the leases could expire before their first renewal.
        state.reclaimed = True  # Only once, since the server may always be this slow.
        await release_leases(io, ctx, state)
        return False
    limiter = limiter_for(ctx, read)
    if limiter is None or state.limiter is not None:
        return True
    acquired = bool(await io.call(limiter.acquire, False))
    if not acquired:
        if not read.optional and skips_queue(ctx, read):
            return True
        await release_leases(io, ctx, state)
        if read.optional and not read.background:
            return False  # An early refresh is not worth making its caller queue.
        await io.call(limiter.acquire)
    state.limiter = limiter
    return acquired


async def release_leases(io: Port, ctx: CacheContext, state: RefreshState) -> None:
    """Release the leases of a refresh. If that fails, they expire. It is safe to call again."""
    calls = [ctx.scripts.release((lease.keys.lease,), (lease.token,)) for lease in state.leases]
    if calls:
        try:
            await run_all(io, calls)
        except FencepostError:
            ctx.recorder.counts["release_failed"] += 1
        state.leases = ()


async def release_keys(
    io: Port, ctx: CacheContext, state: RefreshState, keys: Container[str]
) -> None:
    """Release the leases of keys whose load is private, so that other callers can load them."""
    released = tuple(lease for lease in state.leases if lease.key in keys)
    await release_leases(io, ctx, RefreshState(released))
    state.leases = tuple(lease for lease in state.leases if lease.key not in keys)
    if not state.leases:
        if state.load is not None:
            state.load.stoppable = False
        state.make_private()


async def release_after(io: Port, ctx: CacheContext, state: RefreshState, error: Exception) -> None:
    """Release the leases after an error, unless that means waiting for an unreachable server."""
    if isinstance(error, UNREACHABLE) and not state.raised_by_loader(error):
        state.leases = ()
    await release_leases(io, ctx, state)


class Renewal:
    """Renews the leases of a load until it is cancelled or the load exceeds its limit.

    Most loads finish before the first renewal is due, so no task or thread is started until then.
    When every lease is lost, the load is aborted.
    """

    def __init__(
        self, io: Port, ctx: CacheContext, state: RefreshState, call_later: CallLater
    ) -> None:
        self._io, self._ctx, self._state = io, ctx, state
        self._leases = state.leases
        self._active = True
        self._task: Task | None = None
        self._timer = call_later(ctx.options.lease / _RENEWALS_PER_LEASE, self._start)

    def cancel(self) -> None:
        """Stop renewing."""
        self._active = False  # Also stops a task that the timer thread is starting right now.
        self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        self._task = self._io.spawn(self._run())

    async def _run(self) -> None:
        io, options, load = self._io, self._ctx.options, self._state.load
        deadline = io.now() + 2 * options.load_timeout  # A loader that adds tags may run twice.
        while self._active and io.now() < deadline and not (load is not None and load.over):
            await self._renew()
            await io.sleep(options.lease / _RENEWALS_PER_LEASE)

    async def _renew(self) -> None:
        sent, lease_ms = self._io.now(), int(self._ctx.options.lease * 1000)
        calls = [
            self._ctx.scripts.renew(lease.script_keys(), (lease.token, lease_ms, lease.seen))
            for lease in self._leases
        ]
        try:
            replies = await self._io.all(calls)
        except FencepostError:
            return  # The next attempt may still be in time.
        if not self._active:
            return
        reasons = [reply.reason for reply in replies if isinstance(reply, Lost)]
        if not reasons:
            self._state.renewed_at = sent
        elif len(reasons) == len(replies):
            self._active = False
            if self._state.load is not None:
                self._state.load.lose(reasons[0])
