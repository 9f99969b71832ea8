"""The state, server operations and candidates that sync and async elections share.

In the sync API the coroutines here never suspend, and ``run_sync`` drives them.
"""

# ruff: noqa: SLF001

import asyncio
import contextlib
import inspect
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple, Protocol

from fencepost._core import commands
from fencepost._core.aio import clock, token
from fencepost._core.backoff import Backoff
from fencepost._core.keys import shorten
from fencepost._core.services import Services, Stage
from fencepost._libraries.asyncio import new_task
from fencepost._libraries.django import connections
from fencepost.election.leader import LOCK_PREFIX, Leader, decode_owner, encode_owner, leader_of
from fencepost.election.options import ElectionOptions
from fencepost.election.protocol import survives
from fencepost.election.term import AsyncTerm, Leading, Term, TermBase
from fencepost.errors import FencepostError, LockTimeout, Refused
from fencepost.lock.base import LockBase
from fencepost.lock.context import LockContext, LockFactory
from fencepost.lock.lease.scope import Scope
from fencepost.lock.lease.state import LeaseState
from fencepost.lock.services import default_owner
from fencepost.lock.wrappers import is_generator
from fencepost.observe import TermStarted, log
from fencepost.wire.push.subscriber import BROADCAST
from fencepost.wire.push.waiter import AsyncWaiter, SyncWaiter

Callback = Callable[[Any], object]


class ElectionContext(LockContext, LockFactory[LockBase[Any]], Protocol):
    """A client or quorum, as an election uses it."""

    _services: Services


class ElectionBase[TermT: TermBase[Any]](ABC):
    """One candidate's options, its latest term and its stop request."""

    _term_class: type[TermT]

    def __init__(self, client: ElectionContext, name: str, options: ElectionOptions) -> None:
        shorten(name)
        self.name = name
        self.options = options
        self.stopping = False
        self._client = client
        self._waiters: set[AsyncWaiter | SyncWaiter] = set()
        self._term: TermT | None = None
        self._leading: Leading | None = None
        self._target = self._lock()._target

    @property
    def identity(self) -> str:
        """The name of this candidate. Defaults to ``host:pid``."""
        return self.options.identity or default_owner()

    def stop(self) -> None:
        """Leave the election. It is safe to call this from any thread or from a signal handler.

        ``run()`` lets its work drain, releases the term and returns. A waiting ``lead()`` raises
        ``LockTimeout``, and a leading block sees ``term.stopping``.
        """
        self.stopping = True
        term = self._term
        if term is not None and not term.ended:
            term.request_stop()
        for waiter in list(self._waiters):
            waiter.notify()

    @staticmethod
    @abstractmethod
    def _caller() -> object:
        """Return the current task or thread id."""

    def _lock(self) -> LockBase[Any]:
        # The lock is not cached, because the default identity changes after a fork.
        options = self.options
        owner = encode_owner(self.identity, options.ttl, options.metadata)
        return self._client.lock(LOCK_PREFIX + self.name, ttl=options.ttl, wait=0, owner=owner)

    @contextlib.contextmanager
    def _waiter[WaiterT: AsyncWaiter | SyncWaiter](
        self, waiter_class: type[WaiterT]
    ) -> Iterator[WaiterT]:
        """Provide a waiter that wakes on a change of leader and on ``stop()``."""
        subscriber = self._client._lock_services().subscriber
        waiter: Any = waiter_class(
            subscriber, self._target.keys.channel, token(), self.options.retry
        )
        self._waiters.add(waiter)
        try:
            yield waiter
        finally:
            self._waiters.discard(waiter)

    @contextlib.contextmanager
    def _logging_exit(self) -> Iterator[None]:
        """Log the end of a campaign, which often runs in a task that is awaited only at shutdown."""
        message = "%r has left election %r because of %s"
        try:
            yield
        except Exception as error:
            log.exception(message, self.identity, self.name, repr(error))
            raise
        except BaseException as error:
            log.info(message, self.identity, self.name, type(error).__name__)
            raise
        log.info(message, self.identity, self.name, "stop()")

    async def _acquire(self, floor: int, scope: Scope | None = None) -> TermT:
        """Try once to become the leader."""
        self._client._services.check_open(Stage.APPLICATION)
        try:
            lease = await self._lock()._acquire(floor=floor, for_caller=False, scope=scope)
        except LockTimeout as error:
            raise self._other_leader_error(error) from None
        term = self._start_term(lease)
        try:
            await self._announce()
        except BaseException:
            self._abandon(term)
            raise
        return term

    def _start_term(self, lease: LeaseState) -> TermT:
        leader = Leader(
            name=self.name,
            identity=self.identity,
            metadata=self.options.metadata,
            fence=lease.fence,
            since=time.time(),
            ttl=self.options.ttl,
            remaining=lease.remaining(),
        )
        term = self._term = self._term_class(lease, leader, self.options)
        term.holder = self._caller()
        leave = partial(_leave, weakref.ref(self))
        self._leading = self._client._services.attach(Leading(term, leave))
        lease._renewer.emit(TermStarted(self.name, term.identity, term.fence))
        if self.stopping:  # stop() ran before it could see this term.
            term.request_stop()
        return term

    async def _announce(self) -> None:
        """Notify candidates and observers. They also poll, so a failure only delays them."""
        call = commands.raw("PUBLISH", self._target.keys.channel, BROADCAST)
        with contextlib.suppress(FencepostError):
            await self._target.broadcast(self._client.port, call)

    async def _release(self, term: TermT) -> None:
        try:
            if await term._release():
                await self._announce()
        finally:
            term.mark_ended()  # This comes last, because the process may exit right after it.

    def _abandon(self, term: TermT) -> None:
        if not term.ended:
            term.abandon()
            term.mark_ended()

    def _begin_resignation(self) -> TermT | None:
        term = self._term
        if term is None or term.ended or term.lost:
            return None
        if term.holder == self._caller():
            raise Refused(
                "resign() waits for the work, so the work cannot call it; "
                "return or leave the block instead"
            )
        term.request_stop()
        return term

    def _other_leader_error(self, error: LockTimeout) -> LockTimeout:
        identity, _, _ = decode_owner(error.owner)
        return LockTimeout(
            f"{identity!r} leads election {self.name!r} (fence {error.fence}, expires in "
            f"{error.remaining:.3g} s unless renewed)",
            owner=identity,
            fence=error.fence,
            remaining=error.remaining,
        )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, ttl={self.options.ttl:g})"


def _leave(reference: weakref.ref[ElectionBase[Any]]) -> None:
    if (election := reference()) is not None:
        ElectionBase.stop(election)  # A subclass starts a thread, which is impossible at exit.


class Callbacks(NamedTuple):
    """The functions passed to ``run()``."""

    work: Callback | None = None
    started: Callback | None = None
    stopped: Callback | None = None
    new_leader: Callback | None = None


class CandidateBase[TermT: TermBase[Any]](ABC):
    """The state of one call of ``run()``, ``lead()`` or ``observe()``."""

    def __init__(
        self,
        election: ElectionBase[TermT],
        callbacks: Callbacks | None = None,
        scope: Scope | None = None,
    ) -> None:
        self.reported_fence = 0
        options = election.options
        retries = options.on_error == "retry"
        self.backoff = Backoff(options.retry, options.ttl) if retries else None
        self._election = election
        self._callbacks = callbacks or Callbacks()
        for callback in self._callbacks:
            if is_generator(callback):
                raise Refused(f"{callback!r} is a generator, so its body would never run")
        self._closed = False
        self._scope = scope or (lambda: not self._closed)
        self._term: TermT | None = None
        self._started = False

    @property
    def stopping(self) -> bool:
        return self._election.stopping

    async def acquire(self, floor: int) -> TermT:
        term = self._term = await self._election._acquire(floor, self._scope)
        return term

    async def leader(self) -> Leader | None:
        election = self._election
        holder = await election._target.inspect(election._client.port)
        return None if holder is None else leader_of(election.name, holder)

    async def report(self, leader: Leader) -> None:
        await self._call(self._callbacks.new_leader, leader)

    async def serve(self, term: TermT) -> BaseException | None:
        self._started = False
        error = await self._supervise(term)
        if self._started:
            try:
                await self._call(self._callbacks.stopped, term)
            except BaseException as stop_error:
                if error is None or (survives(self, error) and not survives(self, stop_error)):
                    error = stop_error
        return error

    async def resign(self, term: TermT) -> None:
        await self._election._release(term)

    def close(self) -> None:
        """Release the term in the background if the campaign ended without releasing it."""
        self._closed = True
        if self._term is not None:
            self._election._abandon(self._term)

    async def _work(self, term: TermT) -> None:
        self.reported_fence = term.fence
        await self.report(term.leader)
        term.check()  # The callback may have outlasted the term.
        self._started = True  # Set this first: `stopped` must also follow a failed `started`.
        await self._call(self._callbacks.started, term)
        await self._call(self._callbacks.work, term)

    @abstractmethod
    async def _supervise(self, term: TermT) -> BaseException | None:
        """Run ``_work`` until it has ended, and return the exception to raise later."""

    @abstractmethod
    async def _call(self, callback: Callback | None, argument: object) -> None:
        """Call one of the user's functions."""


class AsyncCandidate(CandidateBase[AsyncTerm]):
    """Runs the work in its own task, and cancels it when the term or the drain period ends."""

    async def _supervise(self, term: AsyncTerm) -> BaseException | None:
        task = term.holder = new_task(self._work(term), f"leads-{term.name}")
        cancellation = await self._wait_for(task, term)
        error = None if task.cancelled() else task.exception()
        # An error that the campaign survives must not replace a cancellation.
        if error is None or (cancellation and survives(self, error)):
            return cancellation
        return error

    async def _wait_for(self, task: asyncio.Task[None], term: AsyncTerm) -> BaseException | None:
        """Wait until the work has ended, even if cancelled. Return that cancellation, if any."""
        task.add_done_callback(lambda _: term._notify())
        cancellation: BaseException | None = None
        work_cancelled = False

        def must_end() -> bool:
            return task.done() or term.lost or term.until_stopped() <= 0

        while not task.done():
            try:
                if work_cancelled:
                    await asyncio.wait([task])
                else:
                    await term._wait_async(must_end, clock() + term.until_stopped())
            except asyncio.CancelledError as error:
                cancellation = cancellation or error
                term.lease._let_run_out(self._election.options.ttl)
                work_cancelled = task.cancel()
            else:
                if not work_cancelled and must_end():
                    work_cancelled = task.cancel()
        return cancellation

    async def _call(self, callback: Callback | None, argument: object) -> None:
        try:
            if callback is not None and inspect.isawaitable(result := callback(argument)):
                await result
        except Exception as error:
            await connections.close_broken_after(error)
            raise


class SyncCandidate(CandidateBase[Term]):
    """Runs the work in the calling thread. Its coroutines never suspend."""

    async def _supervise(self, term: Term) -> BaseException | None:
        try:
            await self._work(term)
        except BaseException as error:
            # A `finally` block that fails during an outage must not undo Ctrl-C or sys.exit().
            earlier: BaseException | None = error
            while isinstance(earlier, Exception):
                earlier = earlier.__context__
            exiting = isinstance(earlier, KeyboardInterrupt | SystemExit)
            return earlier if exiting and survives(self, error) else error
        return None

    async def _call(self, callback: Callback | None, argument: object) -> None:
        if callback is None:
            return
        connections.close_broken()
        if inspect.iscoroutine(result := callback(argument)):
            result.close()
            raise coroutine_error(callback)


def coroutine_error(callback: object) -> Refused:
    """Build the error for an async callback in a sync election."""
    return Refused(f"{callback!r} is a coroutine function; use AsyncClient.election() for it")
