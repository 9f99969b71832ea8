"""Combine concurrent requests for the same key into one call per event-loop iteration.

A request is sent immediately if no call for its key is in flight. Otherwise it joins a batch that
is sent at the end of the current iteration. A batch starts after all its requests were made, so
each caller gets a result that it could also have got alone. A caller that is cancelled before then
is left out.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Hashable, Sequence

from fencepost._core.group_commit import deliver
from fencepost._libraries.asyncio import detach, new_task


class _KeyState[A, R]:
    """The calls in flight and the waiting requests for one key on one event loop."""

    __slots__ = ("calls", "waiting")

    def __init__(self) -> None:
        self.calls = 1
        self.waiting: list[tuple[A, asyncio.Future[R]]] = []


class TickBatcher[P: Hashable, A, R](ABC):
    """Batches requests of type ``A`` by a key of type ``P``.

    Args:
        max_batch: The maximum number of requests per call.
    """

    def __init__(self, max_batch: int) -> None:
        self._max_batch = max_batch
        self._states: dict[tuple[asyncio.AbstractEventLoop, P], _KeyState[A, R]] = {}
        self.calls = self.callers = 0  # These count only calls that served several callers.

    @abstractmethod
    def send_one(self, key: P, request: A) -> Awaitable[R]:
        """Send one request."""

    @abstractmethod
    def send_batch(self, key: P, batch: Sequence[A]) -> Awaitable[Sequence[R]]:
        """Send several requests in one call and return their results in order."""

    def submit(self, key: P, request: A) -> Awaitable[R]:
        """Send a request, in a batch if possible, and return its result."""
        loop = asyncio.get_running_loop()
        state_id = (loop, key)
        state = self._states.get(state_id)
        if state is None:
            state = self._states[state_id] = _KeyState()
            return self._first(state_id, state, request)
        if not state.waiting:
            loop.call_soon(self._send, state_id, state)
        future: asyncio.Future[R] = loop.create_future()
        state.waiting.append((request, future))
        return future

    async def _first(
        self, state_id: tuple[asyncio.AbstractEventLoop, P], state: _KeyState[A, R], request: A
    ) -> R:
        try:
            return await self.send_one(state_id[1], request)
        finally:
            self._ended(state_id, state)

    def _ended(self, state_id: tuple[asyncio.AbstractEventLoop, P], state: _KeyState[A, R]) -> None:
        state.calls -= 1
        if not state.calls and not state.waiting:
            del self._states[state_id]

    def _send(self, state_id: tuple[asyncio.AbstractEventLoop, P], state: _KeyState[A, R]) -> None:
        waiting, state.waiting = state.waiting, []
        for start in range(0, len(waiting), self._max_batch):
            state.calls += 1
            call = self._call(state_id[1], waiting[start : start + self._max_batch])
            task = detach(new_task(call, "fencepost-batch"))
            # This runs after the callers wake, so their next requests are batched too.
            task.add_done_callback(lambda _: self._ended(state_id, state))

    async def _call(self, key: P, batch: list[tuple[A, asyncio.Future[R]]]) -> None:
        batch = [(request, future) for request, future in batch if not future.done()]
        if batch:
            await deliver(batch, self._run(key, [request for request, _ in batch]))

    async def _run(self, key: P, requests: list[A]) -> Sequence[R]:
        if len(requests) == 1:
            return [await self.send_one(key, requests[0])]
        self.calls += 1
        self.callers += len(requests)
        return await self.send_batch(key, requests)
