"""Keep a journal's lease live. ``checks.py`` decides whether a process may take one.

One live lease keeps other servers out, so one process renews for all that use the same addresses.
With ``pauses``, nobody renews while there are no calls and nothing is pending. Another server may
then take the database. It must raise a shard's epoch to use it, so the first call after a pause
compares the epochs. A write also waits for a lease. That check runs in the background, and calls wait
for it for at most the client's timeout. A change that does not wait for its end stays in the journal,
where ``open_now`` protects it. ``LeaseState`` says what counts as a pause.
"""

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

import msgspec

from fencepost._core import commands
from fencepost._core.forks import PerProcess
from fencepost._core.outage import with_fallback
from fencepost._core.port import Port
from fencepost.errors import Overloaded
from fencepost.journal.pairing.checks import SET_OWNER, Pairing, Record
from fencepost.journal.pairing.presence import LEASE_TIME, Leases, digest
from fencepost.journal.protocol import PendingCheck

_IDENTIFY_INTERVAL: Final = 60.0  # A failover can change the database's names.
_RESUME_POLL: Final = 0.005

COVERED = LEASE_TIME / 2
"""A renewal that follows another within this time finds the lease live."""


@dataclass
class Owner(Pairing):
    """A ``Pairing`` that renews its lease.

    The application's calls enter through ``before_call``, and flushes through ``refresh``.
    ``Presence`` runs ``keep`` regularly, and ``renew`` when another process asks for it.

    Args:
        pauses: Whether renewals stop while the journal is unused.

    Attributes:
        lease: The state of the lease in this process.
    """

    pauses: bool = False
    lease: LeaseState = field(init=False)
    _identify_at: float = field(default=-math.inf, init=False)
    _refresh_at: float = field(default=-math.inf, init=False)
    _renews_for_others: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.lease = LeaseState(pauses=self.pauses)

    async def before_call(
        self, io: Port, *, write: bool, may_wait: Callable[[], bool] = lambda: True
    ) -> None:
        """Keep the lease alive. After a pause, wait for up to the client's timeout for the check.

        If the pairing has changed, the caller opens its shard again. An unreachable database does not
        fail the call, as it would not have without the pause.
        """
        lease = self.lease
        if lease.use_if_live(io.now()):
            return
        if not any(self.epochs):  # The opening checks everything.
            lease.used = True
            return
        presence = self.presence
        if lease.use_lapsed(io.now(), presence.timeout, write=write, stranded=presence.is_stranded):
            presence.renew_soon()
        has_waited = False
        while lease.must_wait(io.now(), write=write):
            if not may_wait():
                return
            await io.sleep(_RESUME_POLL)
            has_waited = True
        if has_waited:
            lease.stop_waiting(io.now())

    async def refresh(self, io: Port) -> None:
        """Renew the lease if that is overdue. This restarts renewals after a fork or on a new loop."""
        self.lease.used = True
        if io.now() >= self._refresh_at:
            await self.keep(io)

    async def keep(self, io: Port) -> None:
        """Do the regular renewal, unless another process does it or the journal is unused."""
        lease = self.lease
        self._refresh_at = io.now() + COVERED
        is_awaited = lease.must_wait(io.now(), write=True)
        needed = lease.take_use() or is_awaited or not self.pauses
        is_paused = lease.at(io.now()) is State.PAUSED
        if self.leases is None or not self._admitted_as or (is_paused and not needed):
            return
        try:
            await self._keep(io, self.leases, needed)
        except Exception:  # The next flush reports any lasting failure.
            if is_awaited:
                lease.end_waits()
        except BaseException:  # The event loop is ending, so the next flush must take over.
            self._refresh_at = -math.inf
            raise

    async def _keep(self, io: Port, leases: Leases, needed: bool) -> None:
        lease = self.lease
        started = io.now()
        renews = not await self._another_renews(io)
        if renews and not (needed or await PendingCheck(self.shards).any(io)):
            return
        lease.begin_renewal()
        try:
            if lease.read_resumed and lease.must_wait(started, write=False):
                await self._compare_epochs(io)
                lease.end_read_waits()
            if renews:
                await self._renew_for_all(io, leases)
            # This follows the renewal, because only a live lease keeps the epochs as they are.
            if lease.at(io.now()) is not State.LIVE:
                await self._compare_epochs(io)
        except Exception:
            lease.renewal_failed(io.now())
            raise
        except BaseException:
            lease.renewal_cancelled()
            raise
        lease.cover(started)

    async def hand_over(self, io: Port) -> None:
        """Ask the other processes to renew, if they rely on this lease, which is about to end."""
        if self._renews_for_others:
            self._renews_for_others = False
            with with_fallback():
                await io.run(commands.delete(self._renewer_key()))
                await self.presence.notify(io, self._channel(Record(self._admitted_as)))

    def _renewer_key(self) -> str:
        """Name the key that holds the renewing process of those with the same two addresses."""
        route = digest(f"{self._own and self._own.address} {self._database.address}")
        return f"{self.shards[0].keys.epoch_record}:renewer:{route}"

    async def _another_renews(self, io: Port) -> bool:
        call = commands.get_text(self._renewer_key())
        call.fallback = True
        return await io.run(call) not in (None, self._own and self._own.holder)

    async def _renew_for_all(self, io: Port, leases: Leases) -> None:
        renewed = io.now() < self._identify_at and await self._extend(io, leases)
        if not renewed:
            self._own = self._own and self._own._replace(live=False)
            await self._admit(io, leases, renewal=True)
        if self._own is not None and self._own.live:
            self._renews_for_others = True
            key = self._renewer_key()
            with contextlib.suppress(Overloaded):  # On a full server, each process renews.
                await io.run(commands.raw("SET", key, self._own.holder, "PX", int(COVERED * 1000)))

    async def _extend(self, io: Port, leases: Leases) -> bool:
        """Renew with one statement, if the lease is live and nothing has changed."""
        seen, current = await self._read(io)
        last = self._own.renewed if self._own else 0
        own = (await self._own_lease(io))._replace(renewed=current.renewed + 1)
        if current.id != self._admitted_as or not await leases.extend(io, own, last):
            return False
        self._own = own
        record = msgspec.structs.replace(current, holder=own.holder, renewed=own.renewed)
        key = self.shards[0].keys.epoch_record
        await io.run(SET_OWNER((key,), (seen, msgspec.json.encode(record))))
        return True

    async def _compare_epochs(self, io: Port) -> None:
        stored = await self.leases.epochs(io, len(self.shards)) if self.leases else None
        for number, known in enumerate(self.epochs):
            if stored is not None and known and stored.get(number) != int(known.epoch):
                self.close_shards()

    async def renew(self, io: Port) -> None:
        """Renew the lease, and record the database's names again. A failover can change one."""
        self._refresh_at = io.now() + LEASE_TIME / 2
        if self.leases is not None and self._admitted_as:
            with contextlib.suppress(Exception):  # The next flush reports any lasting failure.
                await self._admit(io, self.leases, renewal=True)

    def _on_admitted(self, io: Port, channel: str, *, renewed: bool) -> None:
        if renewed:
            self._refresh_at = io.now() + LEASE_TIME / 2
            self._identify_at = io.now() + _IDENTIFY_INTERVAL
            if not any(self.epochs):  # It knows no epoch that could be outdated.
                self.lease.cover(io.now())
        self.presence.join(channel, self)


# -- Whether a lease is live, paused, or merely late.


class State(Enum):
    """What a process knows about the lease."""

    LIVE = auto()
    """This process or another has renewed it recently."""
    OVERDUE = auto()
    """The journal is in use, but its renewal is late or has failed. No call waits for it."""
    PAUSED = auto()
    """There was neither a call nor a renewal. Another server may have used the database."""
    RESUMING = auto()
    """A call has ended a pause, and the pairing has not been checked since."""


class LeaseState(PerProcess):
    """One journal object's view of its lease. Without ``pauses``, it is always ``LIVE``.

    Attributes:
        used: Whether there was a call or a flush since the last regular renewal.
        reads_wait_until: The time until which reads wait for the check after a pause.
        writes_wait_until: The same for writes.
        read_resumed: Whether a read ended the last pause. It needs only a part of the check.
    """

    def __init__(self, *, pauses: bool) -> None:
        self.pauses = pauses
        super().__init__()

    def _init_process_state(self) -> None:
        self.used = False
        self.reads_wait_until = -math.inf
        self.writes_wait_until = -math.inf
        self.read_resumed = False
        self._live_until = math.inf  # The first opening of a shard checks the pairing.
        self._lapsed_state = State.OVERDUE
        self._active_at = -math.inf
        self._attempted_at = -math.inf
        self._waited_in_vain_at = -math.inf
        self._is_queued = False  # The renewal of another journal can hold up this one's.
        self._is_renewing = False

    @property
    def is_unchecked(self) -> bool:
        """Whether the lease may have ended before the latest call, so that the epochs may be old."""
        return self._active_at >= self._live_until

    def at(self, now: float) -> State:
        """Return the state."""
        if now < self._live_until:
            return State.LIVE
        if now >= self._active_at + COVERED and not (self._is_queued or self._is_renewing):
            self._lapsed_state = State.PAUSED
        return self._lapsed_state

    def use_if_live(self, now: float) -> bool:
        """Record a call and return true, if the lease is live. This is the path of most calls."""
        if now >= self._live_until:
            return False
        self.used = True
        self._active_at = now
        return True

    def use_lapsed(self, now: float, wait: float, *, write: bool, stranded: bool = False) -> bool:
        """Record a call without a live lease. Return whether it must start a renewal.

        ``stranded`` means that renewals have no event loop, except while a call waits for one.
        That counts as a pause, unless a call has recently waited in vain.
        """
        is_paused = self.at(now) is State.PAUSED
        if stranded and not is_paused and now < self._waited_in_vain_at + COVERED:
            self.used = True
            self._active_at = now
            return False
        is_paused |= stranded
        if is_paused:  # The deadlines come first, because other threads wait only if they see them.
            until = self.writes_wait_until if now < self.writes_wait_until else now + wait
            self.reads_wait_until = self.writes_wait_until = until
            self.read_resumed = not (write or stranded)
        self.used = True
        self._active_at = now
        if is_paused:
            self._lapsed_state = State.RESUMING
        elif self._is_renewing or now < self._attempted_at + COVERED:
            return False
        self._attempted_at = now
        self._is_queued |= is_paused
        return True

    def must_wait(self, now: float, *, write: bool) -> bool:
        """Return whether such a call is still waiting for the check after a pause."""
        return now < (self.writes_wait_until if write else self.reads_wait_until)

    def stop_waiting(self, now: float) -> None:
        """Record the end of a call's wait for the check."""
        if now >= max(self._live_until, self.writes_wait_until):
            self._waited_in_vain_at = now

    def take_use(self) -> bool:
        """Return whether the journal was used since the last call of this method."""
        used = self.used
        self.used = self._is_queued = False
        return used

    def begin_renewal(self) -> None:
        """Record that the database is being asked. However long that takes, it is not a pause."""
        self._is_renewing = True

    def renewal_failed(self, now: float) -> None:
        """Record a failed attempt. It counts as a use, so that the time after it is not a pause."""
        self._active_at = self._attempted_at = now
        self._is_renewing = False

    def renewal_cancelled(self) -> None:
        """Record that an attempt has ended with its event loop, which says nothing about SQL."""
        self._is_renewing = False

    def cover(self, since: float) -> None:
        """Record that the lease was live at this time, and that no known epoch is outdated."""
        if self.pauses:
            self._live_until = since + COVERED
            self._lapsed_state = State.OVERDUE
        self._is_renewing = False
        self.end_waits()

    def end_read_waits(self) -> None:
        """Let the waiting reads proceed. They need current epochs, but no lease."""
        self.reads_wait_until = -math.inf

    def end_waits(self) -> None:
        """Let the waiting calls proceed."""
        self.reads_wait_until = self.writes_wait_until = -math.inf
