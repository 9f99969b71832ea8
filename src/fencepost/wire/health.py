"""A client's record of which servers are down, and the thread that finds out when they are back.

The transport writes the record. A server is down from the moment that a call can get no connection to
it, gets a reply such as LOADING, or times out. Another error or one reset connection is no outage, and
neither is a refused connection while another one is open.

While a server is down, a read that has a fallback fails at once. An invalidation waits during the grace
period, and is owed after it. Other calls still try. One thread probes the server, on the requests'
connections if they have any. It applies the owed invalidations before it ends the outage, so reads that
resume cannot return a value that this process has removed.

The same thread closes the connections of a past burst, because an idle process makes no call that would.

Probes run about five times a second. A connection is surplus when it has not been needed for 10 s.
"""

import contextlib
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice
from time import monotonic, sleep
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

from fencepost._core import commands, forks, uwsgi
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.backoff import Backoff, jitter
from fencepost._core.group_commit import GroupCommit
from fencepost._core.outage import Fallback, fallback_of
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost._core.services import Service, Stage, closed_error
from fencepost._core.sync import SyncPort
from fencepost.errors import Denied, FencepostError, InvalidationLost, OutcomeUnknown, Unavailable
from fencepost.observe import Hook
from fencepost.wire.address import Endpoint, endpoint_for_key, one_key_per_primary
from fencepost.wire.options import WireOptions
from fencepost.wire.owed import CallInterrupted, Entries, Owed
from fencepost.wire.retry import blame_server
from fencepost.wire.sharing import Peers
from fencepost.wire.transport import Transport, raise_first_error
from fencepost.wire.trust import Trust

RECOVERED: Final = "the server has recovered"
_PROBES: Final = Backoff(0.05, 0.25)
_QUIET_ROUNDS: Final = 10  # About two seconds, in which a server can start without a warning.
_CLOSE_WAIT: Final = 0.2  # A probe of an unresponsive server ends later, by its own timeout.
_CLOSE_PAUSE: Final = 0.05
_INLINE_REST: Final = 4  # Probes of a silent server may take a fifth of a caller's time.
_MAX_GRACE: Final = 10.0
_RECOVERY_WAIT = 0.5
_RECOVERY_POLL: Final = 0.005
_MAX_CALLERS: Final = 1000
_Calls = Sequence[Call[Any]]
_OpenTransport = Callable[[Endpoint, WireOptions, Hook, None, Peers], Transport]


class _Client(Protocol):
    _endpoint: Endpoint
    _wire_options: WireOptions

    @property
    def closed(self) -> bool: ...


class _Pool(Protocol):
    def shrink(self) -> float | None: ...


@dataclass(slots=True)
class Outage:
    """The record of one server that is down.

    Attributes:
        error: The latest failure.
        grace_ends: The ``monotonic()`` time from which invalidations no longer wait.
        confirmed: Whether a call has waited for the server in vain, for as long as it could.
        timed_out: Whether that call ended at its timeout.
        recovery_due: The ``monotonic()`` time at which ``wait_for_recovery()`` gives up.
    """

    error: FencepostError
    grace_ends: float
    confirmed: bool = False
    timed_out: bool = False
    recovery_due: float | None = None

    def rejects(self, call: Call[Any]) -> bool:
        """Return whether the sender of a call would now rather fail than wait."""
        when = fallback_of(call)
        if when is Fallback.AFTER_GRACE:
            return monotonic() >= self.grace_ends
        return when is Fallback.AT_ONCE

    def rejection(self) -> FencepostError:
        """Return the error for a call that is not sent because of this outage."""
        kind = Denied if isinstance(self.error, Denied) else Unavailable
        return blame_server(kind(f"the server is down, so nothing was sent: {self.error}"))


class Health(Service, forks.PerProcess):
    """The outages and owed invalidations of one client. All methods are thread-safe.

    Args:
        client: The client. It is referenced weakly, so the probes of a discarded client end.
        open_transport: Creates the transport of the background thread.

    Attributes:
        failing: Whether a server is down or an invalidation is owed. A hit tests only this.
        loss: Describes the last invalidation that was lost since the client was opened, if any.
        outages: The servers that are down, by endpoint.
        peers: The pools that carry the client's requests.
        trust: Which cache entries may have missed an invalidation.
    """

    stage = Stage.DELIVERY

    def __init__(self, client: _Client, open_transport: _OpenTransport) -> None:
        self._client = reference = weakref.ref(client)
        self.trust = Trust(lambda: getattr(reference(), "_endpoint", None))
        self._open_transport = open_transport
        self.peers = Peers()
        self._pipelines = WeakValueDictionary[object, GroupCommit[_Calls, list[Any]]]()
        self.outages: dict[Endpoint, Outage] = {}
        self._thread = BackgroundThread("fencepost-health", self._step, optional=True)
        self._log = FailureLog("the probe of the server")
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.RLock()
        self.failing = False
        self.loss = ""
        self._rounds = 0
        self._inline_step_due = 0.0
        self.outages.clear()  # The transports hold this dict.
        self._grown = weakref.WeakSet[_Pool]()
        self._owed: set[Owed] = set()
        self._watchers: set[Callable[[bool, str], None]] = set()

    @cached_property
    def grace(self) -> float:
        """Seconds at the start of an outage in which invalidations wait for the server."""
        client = self._client()  # Flask's client gets its options after it is created.
        options = WireOptions() if client is None else client._wire_options
        return min(options.timeout, options.reconnect_timeout, _MAX_GRACE)

    def outage(self, key: str) -> Outage | None:
        """Return the outage of the server that stores ``key``, if it is down."""
        if self.failing:
            self.catch_up()
        return self.outages.get(self._server_of(key)) if self.outages else None

    def catch_up(self) -> None:
        """Update the record where no thread does: after a fork, and while uWSGI is importing."""
        forks.notice()
        started = monotonic()
        if not uwsgi.is_loading() or self._thread.running or started < self._inline_step_due:
            return
        self._inline_step_due = math.inf
        try:
            self._step()
        finally:
            now = monotonic()
            self._inline_step_due = now + max(_CLOSE_PAUSE, _INLINE_REST * (now - started))

    def watch(self, watcher: Callable[[bool, str], None]) -> None:
        """If a server is down, call ``watcher(True, reason)`` now, and with False when none is.

        Further calls during the same outage do nothing.
        """
        with self._lock:
            if self.outages and watcher not in self._watchers:
                self._watchers.add(watcher)
                watcher(True, str(next(iter(self.outages.values())).error))

    def failed(
        self,
        server: Endpoint,
        error: FencepostError,
        *,
        confirmed: bool = False,
        timed_out: bool = False,
    ) -> None:
        """Record that a server is down. ``Outage`` describes the arguments."""
        with self._lock:
            outage = self.outages.setdefault(server, Outage(error, monotonic() + self.grace))
            # A copy has no traceback, which would keep the caller's objects alive.
            outage.error = (Denied if isinstance(error, Denied) else Unavailable)(str(error))
            if confirmed:
                outage.confirmed = True
                outage.timed_out = timed_out
            if timed_out:  # The outage began when that call did.
                outage.grace_ends = -math.inf
            started = self.failing and self._thread.running
            self.failing = True
        if not started and not self._start():
            self._end_outage(server)  # Nothing else would end it.

    def replied(self, server: Endpoint) -> None:
        """Record a reply from a server that was down."""
        if self._owed:
            self._thread.wake()
        else:
            self._end_outage(server)

    async def wait_for_recovery(self, io: Port, key: str) -> None:
        """Wait briefly until reads use the server of ``key`` again, after it has accepted a write.

        All callers share one deadline, so a slow recovery delays only the first writes.
        """
        if (outage := self.outage(key)) is None:
            return
        if outage.recovery_due is None:
            outage.recovery_due = monotonic() + _RECOVERY_WAIT
            self._thread.wake()
        while self.outage(key) is outage and monotonic() < outage.recovery_due:
            await io.sleep(_RECOVERY_POLL)

    def owe(self, owed: Owed, entries: Entries, error: Exception, share: float = 1.0) -> None:
        """Repeat invalidations that have failed with ``error``, until they succeed.

        The entries may fill the fraction ``share`` of the queue. An interrupted call has promised
        nothing, so its entries block reads only if a server is down.
        """
        if isinstance(error, CallInterrupted) and not self.outages:
            owed = owed.without_blocking
        with self._lock:
            owed.add(entries, self._server_of, monotonic(), share)
            new = owed not in self._owed
            self.failing = True
            self._owed.add(owed)
        if new:
            owed.log_retry(error)
        if new or not self._thread.running:
            self._start()  # If that fails, reads of these keys stay blocked until the next attempt.

    def lose(self, owed: Owed, reason: object) -> None:
        """Report that an invalidation will never be applied."""
        message = "%s may serve stale entries until they expire; an invalidation was lost: %s"
        owed.log.error(message, owed.subject, reason)
        self.loss = message % (owed.subject, reason)

    def raise_loss(self, passing: object) -> None:
        """Raise for a lost invalidation, unless an exception that reports a failure is passing."""
        succeeds = passing is None or (isinstance(passing, SystemExit) and not passing.code)
        if self.loss and succeeds:
            raise InvalidationLost(self.loss)

    @contextlib.contextmanager
    def if_interrupted(
        self, owe: Callable[[FencepostError], None], *, after: float = 0.0, scans: bool = False
    ) -> Iterator[None]:
        """Call ``owe`` if a cancellation or a time limit ends the block.

        A time limit can raise an ordinary exception, but so can an invalid value. Such an exception
        counts only during an outage. So does any interruption in the first ``after`` seconds. So do
        Ctrl-C and an exit if the block ``scans`` the server, because they are meant to stop it.
        """
        began = monotonic()
        try:
            yield
        except FencepostError, GeneratorExit:
            raise
        except BaseException as error:
            is_interruption = not isinstance(error, Exception) and monotonic() - began >= after
            is_aborted = scans and isinstance(error, KeyboardInterrupt | SystemExit)
            if self.outages or (is_interruption and not is_aborted):
                owe(CallInterrupted("the call was interrupted"))
            raise

    def shrink_later(self, pool: _Pool) -> None:
        """Keep shrinking a pool until it has one connection."""
        if uwsgi.is_loader():
            return
        with self._lock:
            self._grown.add(pool)
        if not self.failing:  # Otherwise the thread is running, and a wake-up would cause a probe.
            with contextlib.suppress(RuntimeError):  # The pool's own calls shrink it too.
                self._thread.start()

    def run_in_thread(self, calls: _Calls, within: float) -> list[Any]:
        """Pipeline calls from a background thread, even while the client's event loop is blocked.

        Concurrent calls form one pipeline. Its transport borrows a connection of the requests if that
        responds at once, and otherwise opens its own, so it never queues behind requests or a blocked
        event loop. It is closed after each pipeline, and so costs nothing while the process is idle.

        Only callers with the same servers and ``within`` share a pipeline. None therefore waits for
        another's silent cluster node, or for another's longer time limit.

        Returns:
            The replies to ``calls``. Their first error is raised instead.
        """
        client = self._client()
        if client is None or client.closed:
            raise closed_error()
        servers = frozenset(self._server_of(str(key)) for call in calls for key in call.keys[:1])
        within = min(within, client._wire_options.timeout)
        new = GroupCommit(partial(self._send_pipeline, client, within), _MAX_CALLERS)
        group = self._pipelines.setdefault((servers, within), new)
        try:
            replies = group.join(calls, 2 * within)  # One pipeline may precede its own.
        except TimeoutError as error:
            raise OutcomeUnknown(str(error)) from None
        return raise_first_error(replies)

    def _send_pipeline(
        self, client: _Client, within: float, batch: Sequence[_Calls]
    ) -> list[list[Any]]:
        with contextlib.closing(self._connect(client)) as transport:
            replies = iter(transport.outcomes([call for calls in batch for call in calls], within))
        return [list(islice(replies, len(calls))) for calls in batch]

    @contextlib.contextmanager
    def temporary_port(self) -> Iterator[Port]:
        """Yield a blocking port that needs neither an event loop nor an open client.

        Raises:
            Unavailable: A call has already waited for a server in vain.
        """
        if (client := self._client()) is None:
            raise closed_error()
        for outage in self.outages.copy().values():
            if outage.confirmed:
                raise outage.rejection()
        with contextlib.closing(self._connect(client)) as transport:
            yield SyncPort(transport.run, transport.all, transport.server_ms)

    @property
    def is_idle(self) -> bool:
        return not (self.failing or self._thread.running)

    def at_exit(self) -> None:
        if self._owed:
            self.close()

    def close(self) -> None:
        """Retry the owed invalidations for one retry window, and log those that are lost."""
        self._thread.stop(_CLOSE_WAIT)
        if self._owed and (client := self._client()) is not None and not client.closed:
            deadline = monotonic() + self.grace
            self._recover(client, deadline)
            while self._owed and monotonic() + _CLOSE_PAUSE < deadline:
                sleep(_CLOSE_PAUSE)
                self._recover(client, deadline)
        for owed in self._owed.copy():
            if owed.by_server:
                self.lose(owed, "the client was closed")
        self.reset()

    def reset(self) -> None:
        """Forget the outages and the owed invalidations."""
        with self._lock:
            for owed in self._owed:
                owed.by_server = {}
            self._owed.clear()
            self._rounds = 0
            self.outages.clear()
        self._update("the client was closed")

    def _start(self) -> bool:
        try:
            # uWSGI's master keeps a thread only for what it owes.
            self._thread.start(needed=bool(self._owed))
        except RuntimeError as error:  # The process cannot start another thread.
            self._log.failed(error)
            return False
        return True

    def _server_of(self, key: str) -> Any:
        client = self._client()
        return client and endpoint_for_key(client._endpoint, key)

    def _connect(self, client: _Client) -> Transport:
        options = replace(client._wire_options, reconnect_timeout=0.001)  # One attempt per call.
        peers = replace(self.peers, preferred=True)
        return self._open_transport(client._endpoint, options, Hook(), None, peers)

    def _step(self) -> float | None:
        client = self._client()
        if client is None or client.closed:
            self.close()
            return None
        if self.failing:
            self._recover(client)
        with self._lock:
            pools = list(self._grown)
        delays = [delay for pool in pools if (delay := pool.shrink()) is not None]
        self._rounds = self._rounds + 1 if self.failing else 0
        if self._rounds:
            delays.append(_PROBES.delay(self._rounds - 1, jitter()))
        return min(delays, default=None)

    def _recover(self, client: _Client, deadline: float = math.inf) -> None:
        """Probe once, and apply what is owed. A failure after ``deadline`` ends the round."""
        with contextlib.closing(self._connect(client)) as transport:
            down = set(self.outages.copy())
            self._apply_owed(transport, down, deadline)  # These must not wait for a node's probe.
            if back := self._probe(client, transport, down):
                self._apply_owed(transport, down - back, deadline)
        for server in back:
            self._end_outage(server)
        self._update()

    def _probe(self, client: _Client, transport: Transport, down: set[Endpoint]) -> set[Endpoint]:
        """Return the servers that reply again, or that are no longer primaries of the cluster."""
        endpoint = client._endpoint
        keys = {endpoint_for_key(endpoint, key): key for key in one_key_per_primary(endpoint)}
        keys[endpoint] = ""
        probed = [server for server in down if server in keys]
        replies = transport.outcomes([commands.read("EXISTS", keys[each]) for each in probed])
        back = set(down)
        for server, reply in zip(probed, replies, strict=True):
            if isinstance(reply, Unavailable | OutcomeUnknown):
                back.remove(server)
                if self._rounds >= _QUIET_ROUNDS:
                    self._log.failed(reply)
        return back

    def _apply_owed(self, transport: Transport, down: set[Endpoint], deadline: float) -> None:
        io = SyncPort(transport.run, transport.all, transport.server_ms)
        for owed in self._owed.copy():
            for server in owed.by_server.copy():
                if not (down if server is None else server in down):
                    owed.apply(io, server, self.lose)
                    if server in owed.by_server and monotonic() > deadline:
                        return
            with self._lock:
                if owed.by_server or owed not in self._owed:
                    continue
                self._owed.remove(owed)
            owed.log_applied()

    def _end_outage(self, server: Endpoint) -> None:
        with self._lock:
            self.outages.pop(server, None)
            if not self.outages:
                self._log.succeeded()
        self._update()

    def _update(self, reason: str = RECOVERED) -> None:
        with self._lock:
            self.failing = bool(self.outages or self._owed)
            watchers = set() if self.outages else self._watchers.copy()
            self._watchers -= watchers
        for watcher in watchers:
            watcher(False, reason)
