"""What callers see of the servers behind a place, whatever the topology: one call, or several.

``AsyncTransport`` is for an event loop, ``Transport`` for threads. A single server sends what it is given; a cluster
sends each call to the node that has its keys.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from fencepost.errors import FencepostError

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from fencepost._core.script import Call

T = TypeVar("T")


class AsyncTransport(ABC):
    """The way to the servers, for one event loop."""

    @abstractmethod
    def run(self, call: Call[T]) -> Coroutine[Any, Any, T]:
        """Send one call and read its reply. See ``Port.run`` for the errors."""

    async def run_shared(self, call: Call[T]) -> T:
        """Like ``run``, for a small read: who asks the same in one tick shares its reply."""
        start = monotonic()
        sent = self.begin(call, shared=True)
        if sent is None:
            return await self.run(call)
        try:
            reply = await sent
        except FencepostError as error:
            return await self.carry_on(call, error, start)
        return call.parse(reply)

    @abstractmethod
    def begin(self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        """Send one call and return at once; for who asks several servers.

        Args:
            call: Which.
            shared: It is a small read that is awaited at once; who asks the same in one tick shares its reply.

        Returns:
            The future of its raw reply or error, of which ``carry_on`` makes the best; None where
            nothing could be sent at once.
        """

    @abstractmethod
    async def carry_on(
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        """Run a call that could not be sent at once, or failed so.

        Args:
            call: Which.
            error: How it failed.
            start: When it began, by ``monotonic``; None is now.
        """

    @abstractmethod
    def _issue(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None] | None:
        """Send several calls, in one write a server; None if each must go its own way."""

    async def all(self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        """Send several calls, in one write a server, and read their replies.

        Every reply is awaited before the first error is raised; only what failed is tried again.
        See ``Port.all``.
        """
        start = monotonic()
        futures = self._issue(calls)
        if futures is None:
            return await self._each(calls, return_exceptions)
        outcomes: list[Any] = [None] * len(calls)
        failed: list[int] = []
        try:
            for number, future in enumerate(futures):
                if future is None:
                    failed.append(number)
                    continue
                try:
                    outcomes[number] = await future
                except FencepostError as error:
                    outcomes[number] = error
                    failed.append(number)
        except BaseException:
            for future in futures:  # their replies, or their errors, are nobody's any more
                if future is not None:
                    future.cancel()
            raise
        if not failed:
            return [call.parse(one) for call, one in zip(calls, outcomes, strict=True)]
        again = (self.carry_on(calls[n], outcomes[n], start) for n in failed)
        more = await asyncio.gather(*again, return_exceptions=True)
        done = dict(zip(failed, more, strict=True))
        results: list[Any] = [
            done[number] if number in done else call.parse(one)
            for number, (call, one) in enumerate(zip(calls, outcomes, strict=True))
        ]
        return results if return_exceptions else _or_raise(results)

    async def _each(self, calls: Sequence[Call[T]], return_exceptions: bool) -> list[T]:
        results: list[Any] = await asyncio.gather(*map(self.run, calls), return_exceptions=True)
        return results if return_exceptions else _or_raise(results)

    @abstractmethod
    def server_ms(self) -> float:
        """The server's clock by our estimate, in milliseconds; this machine's before there is one."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the connections; what is unanswered becomes ``OutcomeUnknown``."""

    @abstractmethod
    def shut(self) -> None:
        """Begin to close, from a callback of the loop."""

    @abstractmethod
    def forget(self) -> None:
        """Drop the links of a loop that is closed, or that belongs to the parent of a fork."""


class Transport(ABC):
    """The way to the servers, for the threads of one process."""

    @abstractmethod
    def run(self, call: Call[T]) -> T:
        """Send one call and read its reply. See ``Port.run`` for the errors."""

    @abstractmethod
    def run_shared(self, call: Call[T]) -> T:
        """Like ``run``, for a small read: threads that ask at the same time share one exchange."""

    @abstractmethod
    def outcomes(self, calls: Sequence[Call[Any]], within: float | None = None) -> list[Any]:
        """As ``all``, and the error of each that failed stands in its place."""

    def all(
        self,
        calls: Sequence[Call[T]],
        return_exceptions: bool = False,
        within: float | None = None,
    ) -> list[T]:
        """Send several calls, in one write a server, and read their replies.

        Every reply is awaited before the first error is raised; only what failed is tried again.
        ``within`` is the seconds that this may take; None is the budget.
        """
        results = self.outcomes(calls, within)
        return results if return_exceptions else _or_raise(results)

    @abstractmethod
    def server_ms(self) -> float:
        """The server's clock by our estimate, in milliseconds; this machine's before there is one."""

    @abstractmethod
    def close(self) -> None:
        """Close the connections; a thread that waits for a reply gets ``OutcomeUnknown``."""

    @abstractmethod
    def forget(self) -> None:
        """Start anew in a forked child: let the parent's sockets go, and say nothing on them."""


def _or_raise(outcomes: list[T | BaseException]) -> list[T]:
    """The outcomes, or the first error among them."""
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return outcomes  # type: ignore[return-value]  # there is no error among them
