"""What takes a lease and guards a body with it: the part that locks and shares have in common."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from fencepost._core import validate
from fencepost._core.aio import token
from fencepost._core.port import run_sync
from fencepost.errors import Refused
from fencepost.lock.lease.api import AsyncLease, Lease
from fencepost.lock.lease.renewer import straggling
from fencepost.lock.options import MAX_FENCE, LeaseOptions
from fencepost.lock.ownership import Inside, caller
from fencepost.lock.protocol import (
    OVERTAKES,
    AcquireAttempt,
    AcquireCleanup,
    AcquireRequest,
    Grant,
    LockTarget,
)
from fencepost.wire.push.waiter import AsyncWaiter, SyncWaiter

if TYPE_CHECKING:
    from fencepost.lock.services import LockServices

F = TypeVar("F", bound=Callable[..., Any])


class Taker(ABC):
    """What both faces share: the name, the options, and who is inside by which task or thread."""

    def __init__(self, client: Any, name: str, options: LeaseOptions) -> None:
        self.name = name
        self.options: LeaseOptions = options
        self._client: Any = client
        self._inside = Inside()

    def _hub(self) -> LockServices:
        hub: LockServices = self._client.lock_services()  # a client's parts share it
        return hub

    def _ask(
        self, hub: LockServices, wait: float | None, floor: int, insists: bool
    ) -> AcquireRequest:
        options = self.options
        if wait is not None:
            wait = validate.seconds("wait", wait)
        validate.integer("floor", floor, 0, MAX_FENCE)
        return AcquireRequest(
            token(),
            options.owner or hub.owner,
            options.ttl,
            options.wait if wait is None else wait,
            0 if getattr(options, "fair", False) else OVERTAKES,
            floor,
            insists,
        )

    def _granted(
        self,
        lease: type[Any],
        hub: LockServices,
        place: LockTarget,
        ask: AcquireRequest,
        grant: Grant,
        tried: AcquireAttempt,
    ) -> Any:
        attempt = grant.attempt or ask.attempt
        for other in tried.abandoned:  # it was tried under other names, too
            hub.keeper.end(AcquireCleanup(place, other), straggling(ask.ttl))
        return lease(
            hub.keeper,
            self._client.port,
            place,
            attempt,
            ask.owner,
            ask.ttl,
            self.options.max_hold,
            grant,
            tried,
        )

    def _give_up(
        self, hub: LockServices, place: LockTarget, ask: AcquireRequest, tried: AcquireAttempt
    ) -> None:
        """Whatever became of the attempt, nothing of it stays; by somebody who can't be cancelled."""
        for attempt in tried.left(ask.attempt):
            hub.keeper.end(AcquireCleanup(place, attempt), straggling(ask.ttl))

    @abstractmethod
    def _again(self, who: Any) -> Any:
        """A task or thread enters a block: the lease it is inside of and enters once more, or None.

        Raises:
            Refused: It would wait for itself.
        """

    def _leave(self, who: Any, frame: FrameType | None) -> Any:
        """The lease to give back; None if an outer block is still inside."""
        return self._inside.leave(who, frame, self.name)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, ttl={self.options.ttl:g})"


class AsyncTaker(Taker):
    """On loops."""

    async def _take(
        self, place: LockTarget, wait: float | None, floor: int, insists: bool = True
    ) -> AsyncLease:
        hub = self._hub()
        ask, tried = self._ask(hub, wait, floor, insists), place.new_tried()
        bell = AsyncWaiter(hub.listener, place.keys.channel, ask.attempt)
        try:
            grant = await place.acquire(self._client.port, ask, bell, tried)
            lease: AsyncLease = self._granted(AsyncLease, hub, place, ask, grant, tried)
        except BaseException:
            self._give_up(hub, place, ask, tried)
            raise
        return lease

    @abstractmethod
    def _take_one(self) -> Coroutine[Any, Any, AsyncLease]:
        """What a block takes."""

    async def __aenter__(self) -> AsyncLease:
        who, frame = asyncio.current_task(), caller()
        lease: AsyncLease | None = self._again(who)
        if lease is None:
            lease = await self._take_one()
            try:
                lease._begin(who)  # noqa: SLF001  # the same part
            except BaseException:
                lease._abandon()  # noqa: SLF001  # its time ran out before the body began
                raise
        self._inside.enter(who, frame, lease)
        return lease

    # Not `async def`: one more coroutine would only pass the lease's on.
    def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Coroutine[Any, Any, None]:
        lease = self._leave(asyncio.current_task(), caller())
        return _nothing() if lease is None else lease.__aexit__(kind, error, trace)

    def __call__(self, function: F) -> F:
        """Decorate a coroutine function: each call of it holds a lease.

        Raises:
            Refused: It is no coroutine function.
        """
        _refuse_generator(function)
        if not inspect.iscoroutinefunction(function):
            raise Refused(f"{function!r} is no coroutine function; use Client for it")

        @functools.wraps(function)
        async def locked(*args: Any, **kwargs: Any) -> Any:
            async with self:
                return await function(*args, **kwargs)

        return locked  # type: ignore[return-value]  # the same parameters and result


async def _nothing() -> None: ...


def _refuse_generator(function: Callable[..., Any]) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise Refused(
            f"{function!r} is a generator, whose body runs after the call; hold the lock within it"
        )


class _LateBell:
    """A bell that is made when somebody waits: its events cost more than all else of who need not."""

    __slots__ = ("_bell", "_where")

    def __init__(self, *where: Any) -> None:
        self._where = where
        self._bell: SyncWaiter | None = None

    def listen(self) -> None:
        bell = self._bell = SyncWaiter(*self._where)
        bell.listen()

    def wait(self, seconds: float) -> None:
        assert self._bell is not None  # noqa: S101  # it listens
        self._bell.wait(seconds)

    def close(self) -> None:
        if self._bell is not None:  # a signal may have come before
            self._bell.close()


class SyncTaker(Taker):
    """In threads; see ``AsyncTaker``."""

    def _take(
        self, place: LockTarget, wait: float | None, floor: int, insists: bool = True
    ) -> Lease:
        hub = self._hub()
        ask, tried = self._ask(hub, wait, floor, insists), place.new_tried()
        bell = _LateBell(hub.listener, place.keys.channel, ask.attempt)
        try:
            grant = run_sync(place.acquire(self._client.port, ask, bell, tried))
            lease: Lease = self._granted(Lease, hub, place, ask, grant, tried)
        except BaseException:
            self._give_up(hub, place, ask, tried)
            raise
        return lease

    @abstractmethod
    def _take_one(self) -> Lease:
        """What a block takes."""

    def __enter__(self) -> Lease:
        who, frame = threading.get_ident(), caller()
        lease: Lease | None = self._again(who)
        if lease is None:
            lease = self._take_one()
            try:
                lease.__enter__()
                self._inside.enter(who, frame, lease)
            except BaseException:
                lease._abandon()  # noqa: SLF001  # its time ran out, or a signal came, before the body began
                raise
        else:
            self._inside.enter(who, frame, lease)
        return lease

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lease = self._leave(threading.get_ident(), caller())
        if lease is not None:
            lease.__exit__(kind, error, trace)

    def __call__(self, function: F) -> F:
        _refuse_generator(function)
        if inspect.iscoroutinefunction(function):
            raise Refused(f"{function!r} is a coroutine function; use AsyncClient for it")

        @functools.wraps(function)
        def locked(*args: Any, **kwargs: Any) -> Any:
            with self:
                return function(*args, **kwargs)

        return locked  # type: ignore[return-value]  # the same parameters and result
