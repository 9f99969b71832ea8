"""The deadline and lease status of a running load, as its loader sees them."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, TypeVar, cast

from fencepost._core.aio import clock
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.protocol.context import CacheContext, Limiter, Loader
from fencepost.errors import FencepostError, LeaseLost, WaitTimeout

T = TypeVar("T")
_CONNECTION_WAIT: Final = 0.5
_current: ContextVar[LoadContext | None] = ContextVar("fencepost_load", default=None)


class Stopped(FencepostError):
    """A load was aborted because it lost its lease. ``reason`` is as in ``RefreshRejected``."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the lease was lost ({reason})")
        self.reason = reason


class LoadContext:
    """A running load, as returned by ``this_load()``.

    An async loader is cancelled when it loses its lease or exceeds ``load_timeout``. A thread cannot
    be cancelled, so a slow sync loader should call ``check()`` between steps.

    Attributes:
        lost: Why the lease was lost, or an empty string if no loss has been detected.
    """

    __slots__ = (
        "_token",
        "borrows",
        "error",
        "gate",
        "lost",
        "outer",
        "stop",
        "stoppable",
        "until",
    )

    def __init__(self, gate: Limiter | None = None, *, borrows: bool = False) -> None:
        self.borrows = borrows  # Whether the loader uses its caller's session.
        self.gate = gate  # The limiter in which the load occupies a slot.
        self.outer: LoadContext | None = None  # The load whose loader started this load.
        self.error: BaseException | None = None  # The exception that the loader raised.
        self.lost = ""
        self.until = 0.0  # The deadline, or 0 while the loader is not running.
        self.stoppable = True  # False once the load no longer depends on a lease.
        self.stop: Callable[[], None] | None = None

    def left(self) -> float:
        """Return the seconds until ``load_timeout`` is reached."""
        return self.until - clock()

    @property
    def over(self) -> bool:
        """Whether the loader is still running after ``load_timeout``."""
        return self.until > 0 and self.left() < 0

    def check(self) -> None:
        """Raise if the result of this load would be discarded. Let the exception propagate.

        Raises:
            LeaseLost: The key was invalidated or the lease expired.
            WaitTimeout: The load has exceeded ``load_timeout``.
        """
        self.check_lease()
        if self.over:
            raise WaitTimeout("the load took longer than load_timeout")

    def check_lease(self) -> None:
        """Raise ``LeaseLost`` if the key was invalidated or the lease expired."""
        if self.lost and self.stoppable:
            raise LeaseLost(f"the load lost its lease ({self.lost}) and cannot be cached")

    def running(self, limit: float) -> LoadContext:
        """Make this the current load within a ``with`` block, with a limit of ``limit`` seconds."""
        self.until = clock() + limit
        return self

    def __enter__(self) -> None:
        self.outer = _current.get()
        self._token = _current.set(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.stop, self.until, self.outer = None, 0.0, None
        _current.reset(self._token)
        if isinstance(error, LeaseLost):
            if self.lost:
                raise Stopped(self.lost) from error
        elif error is not None:
            self.error = error

    def lose(self, reason: str) -> None:
        """Record the loss of the lease, and cancel the loader if that is possible."""
        self.lost = reason
        if self.stoppable and self.stop is not None:
            self.stop()


UnderWay = LoadContext  # The name in earlier releases.


def limiter_for(ctx: CacheContext, read: ReadOptions) -> Limiter | None:
    """Return the limiter that a new load must acquire, or None for a nested load.

    A nested load shares the slot of its outer load. Otherwise outer loads could occupy every slot
    and deadlock while they wait for their nested loads.
    """
    outer = None if read.background else _current.get()
    while outer is not None:
        if outer.gate is ctx.limiter and outer.until:
            return None
        outer = outer.outer
    return ctx.limiter


def skips_queue(ctx: CacheContext, read: ReadOptions) -> bool:
    """Return whether a load must not wait for a slot, because that could deadlock.

    Its caller holds a database connection. Queued callers could hold the whole pool, while the loads
    that occupy the slots wait for a connection.
    """
    return bool(_without_connection(ctx, read))


def starves_a_loader(ctx: CacheContext, read: ReadOptions) -> bool:
    """Return whether this caller holds a connection that a running loader seems to wait for."""
    left = ctx.options.load_timeout - _CONNECTION_WAIT
    return any(load.until and 0 < load.left() < left for load in _without_connection(ctx, read))


def _without_connection(ctx: CacheContext, read: ReadOptions) -> list[LoadContext]:
    """Return the refreshes whose session has run no query, if this caller's session has."""
    if read.view is None or not read.view.has_connection():
        return []
    return [load for load, view in ctx.borrowers.copy().items() if not view.has_connection()]


def this_load() -> LoadContext | None:
    """Return the running load, or None outside a loader or in a thread that the loader started."""
    return _current.get()


class _LoaderCall(NamedTuple):
    """A request to run a loader outside the read that needs it.

    A read is about ten coroutines deep. Suspended coroutines do not count towards Python's recursion
    limit, so a nested read hands its loader back to ``get()``. A cached function can then recurse.
    """

    load: Loader
    args: tuple[Any, ...]


@types.coroutine
def call_outside(load: Loader, *args: Any) -> Generator[Any, Any, Any]:
    """Call a loader through ``run_nested`` or ``await_nested``, which must be running this read."""
    return (yield _LoaderCall(load, args))


def run_nested(read: Coroutine[Any, Any, T]) -> T:
    """Run a nested read of a sync cache, and call its loader."""
    resume: Callable[[Any], Any] = read.send
    outcome = None
    while True:
        try:
            load, args = resume(outcome)
        except StopIteration as stop:
            return cast("T", stop.value)
        try:
            resume, outcome = read.send, load(*args)
        except BaseException as error:
            resume, outcome = read.throw, error


@types.coroutine
def await_nested(read: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await a nested read of an async cache that runs in its caller's task, and await its loader."""
    resume: Callable[[Any], Any] = read.send
    outcome = None
    while True:
        try:
            step = resume(outcome)
        except StopIteration as stop:
            return cast("T", stop.value)
        try:
            is_call = type(step) is _LoaderCall
            outcome = (yield from step.load(*step.args)) if is_call else (yield step)
            resume = read.send
        except BaseException as error:
            resume, outcome = read.throw, error
