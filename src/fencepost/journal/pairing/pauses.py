"""Tracks whether a journal's lease is live, and tells a pause from a renewal that is merely late."""

from __future__ import annotations

import math
from enum import Enum, auto

from fencepost._core.forks import PerProcess
from fencepost.journal.pairing.leases import LEASE_TIME

COVERED = LEASE_TIME / 2
"""A renewal that follows another within this time finds the lease live."""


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
