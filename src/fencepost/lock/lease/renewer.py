"""One background thread per client renews leases and cleans up abandoned acquire attempts.

The async API uses a thread too, because a blocked or closed event loop could renew nothing, and a
cancelled task cannot await its own cleanup. The thread has a dedicated connection, so it never
queues behind callers. It is not shared between clients, so one unresponsive server cannot delay
renewals on another. Failed renewals are retried until the lease expires.

A lease is renewed while the thread, task or job that acquired it runs, because code such as
``if lock.try_acquire():`` works under a lease that it does not keep. After that, the renewer refers to
the lease weakly. A lease that was garbage collected is left to expire. ``collect_if_due`` ensures
that a collection comes.
"""

# ruff: noqa: SLF001

import gc
import math
import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import Any, Final, Protocol

from msgspec import Struct

from fencepost._core import uwsgi
from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.services import Service, Stage, of_process
from fencepost.errors import OutcomeUnknown, ServerError, Unavailable
from fencepost.lock.lease.scope import Scope
from fencepost.lock.lease.state import LeaseState
from fencepost.lock.protocol import KEPT, RETRY, TOMBSTONE_TTL, AcquireCleanup, Renewal
from fencepost.lock.scripts import Lost, Renewed
from fencepost.lock.sweep import Sweeper
from fencepost.observe import Event, Hook, LeaseEnded, RenewalLate, log

_MIN_TIMEOUT: Final = 0.05
_LINGER: Final = 1.0
"""Idle seconds before the thread exits. Starting a thread costs more than acquiring a lock."""
_LATE_FRACTION: Final = 0.1
"""A renewal that is late by this fraction of the TTL emits ``RenewalLate``."""
_BATCH_FRACTION: Final = 0.1
"""A renewal that is due within this fraction of its interval joins the current batch."""


class RenewalTransport(Protocol):
    """The renewer's connection to one server or to a quorum."""

    def maintain(
        self, renewals: Sequence[Renewal], cleanups: Sequence[AcquireCleanup], timeout: float
    ) -> list[Any]:
        """Send a batch, and return a reply or an exception for each item, in order."""

    def close(self) -> None:
        """Close the connections."""

    def forget(self) -> None:
        """Drop the parent's connections in a forked child."""


class _Entry(Struct):
    """A weak reference to a lease, with the fields needed to report its garbage collection.

    ``retained`` is a strong reference, which is dropped when the scope ``acquirer`` has ended.
    """

    lease: weakref.ref[LeaseState]
    name: str
    owner: str
    fence: int
    retained: LeaseState | None = None
    acquirer: Scope | None = None


def _alive(entries: Iterable[_Entry]) -> list[LeaseState]:
    return [lease for entry in entries if (lease := entry.lease()) is not None]


@dataclass(slots=True)
class _PendingCleanup:
    cleanup: AcquireCleanup
    due: float
    until: float
    failures: int = 0


class LeaseRenewer(Service):
    """Renews the leases of one client or quorum in batches.

    Args:
        transport: The dedicated connection.
        timeout: Maximum seconds per batch.
        hook: Receives the events.
        sweeper: Removes the keys of crashed holders while this renewer is in use.

    Attributes:
        pid: The process that owns the leases. A forked child gets a renewer of its own.
        lateness: The longest delay of any renewal so far, in seconds.
        counts: Totals of ``renewed``, ``lost``, ``expired`` and ``failed``.
    """

    stage = Stage.RELEASE

    def __init__(
        self,
        transport: RenewalTransport,
        timeout: float,
        hook: Hook,
        sweeper: Sweeper | None = None,
    ) -> None:
        self.pid = os.getpid()
        self.lateness = 0.0
        self.counts: Counter[str] = Counter()
        self._transport = transport
        self._timeout = timeout
        self._hook = hook
        self._sweeper = sweeper
        self._thread = BackgroundThread("fencepost-lease-renewer", self._step)
        self._failure_log = FailureLog("lease renewal or cleanup")
        # Use the lock directly: a signal can interrupt Condition.__exit__ and leave it held.
        self._lock = threading.RLock()
        self._cleaned_up = threading.Condition(self._lock)
        self._cleanups: dict[str, _PendingCleanup] = {}
        # Callers change this dict without the lock, so iterate only over a copy.
        self._held: dict[str, _Entry] = {}
        self._next_step = math.inf
        self._used = False
        self._exit_at = 0.0
        self._closed = False
        self._closes_when_idle = False
        self._exit_deadline = math.inf

    def add(self, lease: LeaseState) -> None:
        """Start renewing a lease. This usually takes no lock and does not wake the thread."""
        # Add the lease before reading _next_step. _schedule() uses the opposite order, so either
        # it sees the lease or this check wakes the thread.
        self._held[lease._attempt] = _Entry(
            weakref.ref(lease), lease.name, lease.owner, lease.fence
        )
        self._used = True
        if lease._due < self._next_step:
            self._thread.start()

    def retain(self, lease: LeaseState, acquirer: Scope) -> None:
        """Keep renewing a lease until ``acquirer`` ends, even if nothing else refers to it."""
        if (entry := self._held.get(lease._attempt)) is not None:
            entry.retained, entry.acquirer = lease, acquirer

    def drop(self, lease: LeaseState) -> None:
        """Stop renewing a lease, but not another that has continued its attempt."""
        if self._is_current(lease):
            self._held.pop(lease._attempt, None)
        self._end_before_fork()

    def _is_current(self, lease: LeaseState) -> bool:
        entry = self._held.get(lease._attempt)
        return entry is not None and entry.lease() is lease

    def keep_sweeping(self) -> None:
        """Keep the thread running for a moment without a lease, so that it starts a due sweep."""
        self._used = True
        if clock() + _LINGER < self._next_step:
            self._thread.start()
        self._end_before_fork()

    def _end_before_fork(self) -> None:
        """Leave no idle thread in a process that uWSGI is about to fork."""
        if self._held or not uwsgi.is_loading() or self._thread.is_current:
            return
        self.settle(self._timeout)
        self._thread.stop(self._timeout)
        if self._sweeper is not None:
            self._sweeper.stop()
        self._next_step = math.inf
        if self._held:  # A thread of the application has acquired a lease meanwhile.
            self._thread.start()

    def leases(self) -> list[LeaseState]:
        """Return the leases that are being renewed."""
        return _alive(self._held.copy().values())

    def renew_by(self, lease: LeaseState, due: float) -> None:
        """Bring the next renewal of a lease forward to the local time ``due``."""
        with self._lock:
            lease._due = min(lease._due, due)
        self._thread.start()

    def clean_up(self, cleanup: AcquireCleanup, ttl: float) -> None:
        """Undo an attempt in the background. Retries end once its keys must have expired."""
        now = clock()
        pending = _PendingCleanup(cleanup, now, now + max(ttl, TOMBSTONE_TTL))
        with self._lock:
            self._cleanups[cleanup.attempt] = pending
        self._used = True
        self._thread.start()
        self._end_before_fork()

    def settle(self, timeout: float) -> bool:
        """Wait for the pending cleanups. Return False if ``timeout`` seconds pass first."""
        with self._lock:
            return self._cleaned_up.wait_for(lambda: not self._cleanups or self._closed, timeout)

    def close(self) -> None:
        """Wait briefly for pending cleanups, then stop. Leases that are still held expire.

        If a lease is kept for a transaction, the thread and its connection last until that ends.
        """
        settled = self.settle(self._timeout)
        if self._sweeper is not None:
            self._sweeper.close()
        for lease in self.leases():
            if lease.owner.endswith(KEPT):
                self._closes_when_idle = True
            else:
                lease._renewal_error = "its client was closed"
                self._held.pop(lease._attempt, None)
        if self._closes_when_idle:
            of_process.add(self)
            self._thread.start()
            return
        with self._lock:
            self._closed = True
            self._cleaned_up.notify_all()
        self._thread.close(self._timeout if settled else _MIN_TIMEOUT)
        self._transport.close()

    def at_exit(self) -> None:
        """Release the kept leases, whose transactions end now. Wait briefly for all cleanups."""
        for lease in self.leases():
            if lease.owner.endswith(KEPT) and lease._end_locally():
                self.clean_up(AcquireCleanup(lease._target, lease._attempt), lease.ttl)
        if self._cleanups:
            self._exit_deadline = min(self._exit_deadline, clock() + self._timeout)
            self.settle(self._exit_deadline - clock())

    def forget(self) -> None:
        """Drop the parent's connections in a forked child."""
        self._transport.forget()

    def emit(self, event: Event) -> None:
        """Deliver an event to the client's listeners."""
        if isinstance(event, LeaseEnded):
            # The log may be the only sign, because a thread that lost its lease is not interrupted.
            log.warning("the lease on %r was lost while it was held: %s", event.lock, event.reason)
        if self._hook.listener is not None:
            self._hook.listener(event)

    # The remaining methods run in the thread.

    def _step(self) -> float | None:
        self._drop_ended()
        due = self._due_leases()
        self._send(due, self._due_cleanups())
        suspicious = any(lease._may_be_garbage(clock()) for lease in due)
        del due  # The collector must not find this reference.
        if suspicious:
            collect_if_due()
        if self._sweeper is not None:
            self._sweeper.start_if_due()
        delay = self._schedule()
        if delay is None and self._closes_when_idle:
            of_process.discard(self)
            self._transport.close()
        return delay

    def _schedule(self) -> float | None:
        """Return the seconds until the next step, or None if the thread should exit."""
        now, scanned = clock(), self._held.copy()
        dues = [lease._due for lease in _alive(scanned.values())]
        dues += [pending.due for pending in self._cleanups.copy().values()]
        if dues or scanned or self._used:
            self._used, self._exit_at = False, now + _LINGER
        due = self._next_step = min(
            dues, default=self._exit_at if now < self._exit_at else math.inf
        )
        # A lease that was added during the scan was compared with the old _next_step.
        added = [entry for attempt, entry in self._held.copy().items() if attempt not in scanned]
        due = min([due, *(lease._due for lease in _alive(added))])
        return None if due == math.inf else max(due - clock(), 0.0)

    def _drop_ended(self) -> None:
        now = clock()
        for attempt, entry in self._held.copy().items():
            if entry.retained and entry.acquirer and not entry.acquirer():
                entry.retained._garbage_after = now
                entry.retained = entry.acquirer = None
            lease = entry.lease()
            if lease is None:
                # It may have been released or handed over since the copy.
                if self._held.get(attempt) is entry:
                    self._held.pop(attempt, None)
                    reason = "its thread, task or job ended without release(), so it will expire"
                    self.emit(LeaseEnded(entry.name, entry.owner, entry.fence, reason))
            elif lease._until <= now:
                self.drop(lease)
                self.counts["expired"] += 1
                lease._notify_expired()

    def _due_leases(self) -> list[LeaseState]:
        with self._lock:
            now = clock()
            delays = [(lease, now - lease._due) for lease in self.leases()]
        if not any(late >= 0 for _, late in delays):
            return []
        batch = []
        for lease, late in delays:
            if late < -lease._every * _BATCH_FRACTION:
                continue
            self.lateness = max(self.lateness, late)
            if late > lease.ttl * _LATE_FRACTION:
                self.emit(
                    RenewalLate(lease.name, lease.owner, lease.fence, late, lease.remaining())
                )
            lease._expire_if_orphaned()
            if lease._renewal_span(now):
                batch.append(lease)
            else:
                lease._due = lease._until  # It cannot be extended. Report it when it expires.
        return batch

    def _due_cleanups(self) -> list[_PendingCleanup]:
        now, batch = clock(), []
        for pending in self._cleanups.copy().values():
            if pending.until <= now:
                self._finish(pending)
            elif pending.due <= now:
                batch.append(pending)
        return batch

    def _send(self, leases: list[LeaseState], cleanups: list[_PendingCleanup]) -> None:
        # Set the flag before checking _held. A release drops the lease and then reads the flag, so
        # either the renewal is skipped or the release knows that one is in flight.
        for lease in leases:
            lease._renewing = True
        leases = [*filter(self._is_current, leases)]
        if not (leases or cleanups):
            return
        sent = clock()
        # A frozen connection must not use up the remaining time of the shortest lease.
        timeout = max(
            min([self._timeout, *(lease.ttl / 4 for lease in self.leases())]), _MIN_TIMEOUT
        )
        renewals = [lease._renewal(lease._renewal_span(sent)) for lease in leases]
        try:
            replies = self._transport.maintain(
                renewals, [pending.cleanup for pending in cleanups], timeout
            )
        except Exception as error:
            if isinstance(error, Unavailable | OutcomeUnknown) or len(leases) + len(cleanups) == 1:
                self._failed(leases, cleanups, error)
                return
            # One item may have caused the error. Send each alone, so that the others succeed.
            for lease in leases:
                self._send([lease], [])
            for pending in cleanups:
                self._send([], [pending])
            return
        for lease, renewal, reply in zip(leases, renewals, replies, strict=False):
            self._apply(lease, sent, renewal.ttl, reply)
        # The leases that met an outage may be gone, so any reply can show the recovery.
        failing = self._failure_log.failures and leases
        if failing and not any(lease._renewal_error for lease in self.leases()):
            self._failure_log.succeeded()
        for pending, reply in zip(cleanups, replies[len(leases) :], strict=True):
            if isinstance(reply, Exception):
                self._failed([], [pending], reply)
            else:
                self._finish(pending)

    def _apply(self, lease: LeaseState, sent: float, span: float, reply: Any) -> None:
        if isinstance(reply, Lost):
            self.drop(lease)
            # A minority of a quorum may still have the lease.
            self.clean_up(AcquireCleanup(lease._target, lease._attempt), lease.ttl)
            lease._lose(reply.reason)
            self.counts["lost"] += 1
        elif isinstance(reply, Renewed):
            if not reply.settled:
                lease._mark_in_doubt()
            lease._renewed(sent, span)
            self.counts["renewed"] += 1
        else:
            self._failed([lease], [], reply)

    def _finish(self, pending: _PendingCleanup) -> None:
        with self._lock:
            if self._cleanups.get(pending.cleanup.attempt) is pending:
                del self._cleanups[pending.cleanup.attempt]
                self._cleaned_up.notify_all()

    def _failed(
        self, leases: list[LeaseState], cleanups: list[_PendingCleanup], error: Exception
    ) -> None:
        if not leases and isinstance(error, ServerError) and error.code == "NOPERM":
            # The acquire was denied too, so there is nothing to undo.
            for pending in cleanups:
                self._finish(pending)
        elif leases or not isinstance(error, Unavailable | OutcomeUnknown):
            self._failure_log.failed(error)
        now = clock()
        for lease in leases:
            lease._mark_in_doubt()
            lease._renewal_error = str(error)
            retry_delay = min(max(lease.ttl / 20, 0.02), 0.5, lease._every)
            lease._due = min(now + retry_delay, lease._until)
        for pending in cleanups:
            pending.due = now + RETRY.delay(pending.failures, 0.5)
            pending.failures += 1
        self.counts["failed"] += 1


# -- Run the garbage collector for a lease whose holder may have been abandoned.
#
# When a visitor leaves a streamed response, Starlette drops its generator in a reference cycle. Only
# a full collection closes it and releases its lock, and a quiet process may never run one.

_GENERATOR: Final = CO_GENERATOR | CO_ASYNC_GENERATOR
_CPU_SHARE: Final = 0.01
_not_before = 0.0


def is_stream(frame: FrameType | None) -> bool:
    """Return whether the code that called fencepost is a generator, other than a context manager."""
    while frame is not None:
        if frame.f_code.co_flags & _GENERATOR:
            caller = frame.f_back
            if caller is None or caller.f_globals.get("__name__") != "contextlib":
                return True
        elif not frame.f_globals.get("__name__", "").startswith(("fencepost.", "contextlib")):
            return False
        frame = frame.f_back
    return False


def collect_if_due() -> None:
    """Start a collection, unless the last one was too recent or the application has disabled them."""
    if gc.isenabled() and clock() >= _not_before:
        _thread.start()


def _collect() -> None:
    global _not_before
    started = time.thread_time()
    gc.collect()
    _not_before = clock() + (time.thread_time() - started) / _CPU_SHARE


# Closing a generator runs the application's code, which must not delay any renewal.
_thread: Final = BackgroundThread("fencepost-lease-collector", _collect)
