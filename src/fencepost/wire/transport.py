"""The interfaces through which calls reach a single server or a cluster."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Sequence
from copy import copy
from time import monotonic
from typing import Any, Final

from fencepost._core.script import Call, OtherServer
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Unavailable
from fencepost.wire.retry import blame_server

_SHORT: Final = 32  # So few calls are not worth measuring.


class BaseTransport(ABC):
    """What the sync and async transports have in common."""

    _call_timeout: float

    def _server_of(self, call: Call[Any]) -> object:
        """Return what identifies the server that a call goes to."""
        return self

    @abstractmethod
    def known_server_ms(self) -> float | None:
        """Estimate the server's clock without any I/O, or return None if no connection is open."""

    @abstractmethod
    def server_ms(self) -> float:
        """Estimate the server's clock in milliseconds. Before connecting, use the local clock."""

    @abstractmethod
    def forget(self) -> None:
        """Drop all connections without using them, after a fork or once their loop has closed."""


class AsyncTransport(BaseTransport):
    """Sends the calls of one event loop."""

    @abstractmethod
    def run[T](self, call: Call[T]) -> Coroutine[Any, Any, T]:
        """Send one call and return its parsed reply. ``Port.run`` lists the errors."""

    async def run_shared[T](self, call: Call[T]) -> T:
        """Run a small read. Identical reads in one event-loop iteration share a request."""
        start = monotonic()
        future = self.try_send(call, True)
        if future is None:
            return await self.retry(call, None, start)
        try:
            reply = await future
        except FencepostError as error:
            return await self.retry(call, error, start)
        return call.parse(reply)

    @abstractmethod
    def try_send[T](self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        """Send a call if that is possible without waiting.

        Args:
            call: The call to send.
            shared: Whether it is a read that may join an identical, unwritten request.

        Returns:
            A future of the raw reply, or None if nothing was sent. Continue with ``retry()``
            after None or a failure.
        """

    @abstractmethod
    async def retry[T](
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        """Finish a call on the slow path, if the retry policy allows another attempt.

        Args:
            call: The call to finish.
            error: Its failure, or None if it has not been sent.
            start: The ``monotonic()`` time from which its timeout counts. The default is now.
        """

    @abstractmethod
    def _try_send_all(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None]:
        """Send what can be sent without waiting, and return a future or None for each call."""

    async def all[T](self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        """Pipeline several calls and return their parsed replies in order.

        Only failed calls are retried. All calls finish before the first error is raised.
        """
        if len(calls) <= _SHORT:
            results = await self._send_chunk(calls)
        else:
            batch = Batch(calls, self._server_of, self._call_timeout)
            for chunk in batch.chunks():
                batch.record(await self._send_chunk(chunk))
            results = batch.outcomes
        return results if return_exceptions else raise_first_error(results)

    async def _send_chunk(self, calls: Sequence[Call[Any]]) -> list[Any]:
        start = monotonic()
        futures = self._try_send_all(calls)
        replies: list[Any] = [None] * len(calls)
        failed: list[int] = []
        try:
            for index, future in enumerate(futures):
                if future is None:
                    failed.append(index)
                    continue
                try:
                    replies[index] = await future
                except FencepostError as error:
                    replies[index] = error
                    failed.append(index)
        except BaseException:
            for future in futures:  # Otherwise asyncio logs their errors as never retrieved.
                if future is not None:
                    future.cancel()
            raise
        if not failed:
            return [call.parse(reply) for call, reply in zip(calls, replies, strict=True)]
        retries = (self.retry(calls[index], replies[index], start) for index in failed)
        outcomes = await asyncio.gather(*retries, return_exceptions=True)
        retried = dict(zip(failed, outcomes, strict=True))
        return [
            retried[index] if index in retried else call.parse(replies[index])
            for index, call in enumerate(calls)
        ]

    @abstractmethod
    async def aclose(self) -> None:
        """Close all connections. Unanswered calls raise ``OutcomeUnknown``."""

    @abstractmethod
    def close_nowait(self) -> None:
        """Start closing all connections, from a callback of the event loop."""


class Transport(BaseTransport):
    """Sends the calls of all threads of a process."""

    @abstractmethod
    def run[T](self, call: Call[T]) -> T:
        """Send one call and return its parsed reply. ``Port.run`` lists the errors."""

    @abstractmethod
    def run_shared[T](self, call: Call[T]) -> T:
        """Run a small read. Concurrent reads of many threads share a round trip."""

    @abstractmethod
    def _send_chunk(self, calls: Sequence[Call[Any]], timeout: float) -> list[Any]:
        """Return a parsed reply or an exception for each call, within ``timeout`` seconds."""

    def outcomes(self, calls: Sequence[Call[Any]], within: float | None = None) -> list[Any]:
        """Pipeline several calls and return a parsed reply or an exception for each.

        ``within`` overrides the call timeout, in seconds.
        """
        timeout = self._call_timeout if within is None else within
        if len(calls) <= _SHORT:
            return self._send_chunk(calls, timeout) if calls else []
        batch = Batch(calls, self._server_of, timeout)
        for chunk in batch.chunks():
            batch.record(self._send_chunk(chunk, timeout))
        return batch.outcomes

    def all[T](self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        """Pipeline several calls and return their parsed replies in order.

        Only failed calls are retried. All calls finish before the first error is raised.
        """
        results = self.outcomes(calls)
        return results if return_exceptions else raise_first_error(results)

    @abstractmethod
    def close(self) -> None:
        """Close all connections. Unanswered calls raise ``OutcomeUnknown``."""


def raise_first_error(outcomes: list[Any]) -> list[Any]:
    """Return the outcomes of a pipeline, unless one of them is an error."""
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
    return outcomes


# -- Splits a pipeline into chunks, each of which gets the whole call timeout.
#
# The size of a batch is therefore never taken for an outage. A server that has failed one chunk gets no
# further calls of the batch, so a silent one costs a single timeout. Other cluster nodes still get theirs.

CHUNK_CALLS: Final = 1024
CHUNK_BYTES: Final = 1024 * 1024


def size_of(call: Call[Any]) -> int:
    """Estimate the encoded size of a call, in bytes."""
    return len(call.packed) or sum([len(arg) for arg in call.args if type(arg) in (str, bytes)])


class Batch:
    """The progress of one pipeline. Pass the outcomes of each chunk to ``record``.

    Args:
        calls: All calls, in order.
        server_of: Returns the server that a call goes to.
        timeout: The seconds that each chunk may take.

    Attributes:
        outcomes: A parsed reply or an exception for each call so far.
    """

    def __init__(
        self, calls: Sequence[Call[Any]], server_of: Callable[[Call[Any]], object], timeout: float
    ) -> None:
        self._calls = calls
        self._server_of = server_of
        self._timeout = timeout
        self._failures: dict[object, FencepostError] = {}
        self._positions: list[int] = []
        self._started = 0.0
        self.outcomes: list[Any] = [None] * len(calls)

    def chunks(self) -> Iterator[list[Call[Any]]]:
        """Yield the calls to send together."""
        size = 0
        for position, call in enumerate(self._calls):
            if self._failures and (failure := self._failures.get(self._server_of(call))):
                self.outcomes[position] = _skipped(failure)
                continue
            self._positions.append(position)
            size += size_of(call)
            if size >= CHUNK_BYTES or len(self._positions) >= CHUNK_CALLS:
                yield self._begin()
                size = 0
        if self._positions:
            yield self._begin()

    def _begin(self) -> list[Call[Any]]:
        self._started = monotonic()
        return [self._calls[position] for position in self._positions]

    def record(self, outcomes: list[Any]) -> None:
        """Store the outcomes of the latest chunk, and note the servers that have failed."""
        # A reset connection or a full server fails a call quickly, and the next one may succeed.
        has_waited = monotonic() - self._started > self._timeout / 2
        fatal = (Unavailable, OutcomeUnknown, Overloaded) if has_waited else Unavailable
        for position, outcome in zip(self._positions, outcomes, strict=True):
            self.outcomes[position] = outcome
            if isinstance(outcome, fatal) and not isinstance(outcome, OtherServer):
                self._failures[self._server_of(self._calls[position])] = outcome
        self._positions = []


def _skipped(failure: FencepostError) -> FencepostError:
    if isinstance(failure, OutcomeUnknown):
        return blame_server(Unavailable("no answer within the timeout, so the rest was not sent"))
    return blame_server(copy(failure))
