"""Callers who ask for the same at the same time share a call.

What nobody else asks for is asked for at once and alone, so nobody waits for company. While a call for it is under
way, those who come on the same event loop wait for the end of their tick, and go in one call, which begins after each
of them did. So each gets what it might have got alone; the call's error is everybody's, each with an exception of
its own. Who is cancelled before the tick ends is left out.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Hashable, Sequence
from typing import Generic, TypeVar

from fencepost._core.aio import new_task
from fencepost._core.group_commit import copy_error

P = TypeVar("P", bound=Hashable)
A = TypeVar("A")
R = TypeVar("R")


class _Crowd(Generic[A, R]):
    """Who asks for one thing on one loop: the calls under way, and who goes with the next one."""

    __slots__ = ("calls", "waiting")

    def __init__(self) -> None:
        self.calls = 1
        self.waiting: list[tuple[A, asyncio.Future[R]]] = []


class TickBatcher(ABC, Generic[P, A, R]):
    """Sends what callers want, by what they want it of (``P``).

    Args:
        most: Callers a call.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._crowds: dict[tuple[asyncio.AbstractEventLoop, P], _Crowd[A, R]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self.calls = self.callers = 0  # of several callers, and how many those were

    @abstractmethod
    def alone(self, of: P, one: A) -> Awaitable[R]:
        """The call for one."""

    @abstractmethod
    def together(self, of: P, batch: Sequence[A]) -> Awaitable[Sequence[R]]:
        """The call for several; their results, in order."""

    def ask(self, of: P, one: A) -> Awaitable[R]:
        """What ``alone`` gives, or one's part of what ``together`` does."""
        loop = asyncio.get_running_loop()
        place = (loop, of)
        crowd = self._crowds.get(place)
        if crowd is None:
            crowd = self._crowds[place] = _Crowd()
            return self._first(place, crowd, one)
        if not crowd.waiting:
            loop.call_soon(self._send, place, crowd)
        answer: asyncio.Future[R] = loop.create_future()
        crowd.waiting.append((one, answer))
        return answer

    async def _first(
        self, place: tuple[asyncio.AbstractEventLoop, P], crowd: _Crowd[A, R], one: A
    ) -> R:
        try:
            return await self.alone(place[1], one)
        finally:
            self._ended(place, crowd)

    def _ended(self, place: tuple[asyncio.AbstractEventLoop, P], crowd: _Crowd[A, R]) -> None:
        crowd.calls -= 1
        if not crowd.calls and not crowd.waiting:
            del self._crowds[place]

    def _send(self, place: tuple[asyncio.AbstractEventLoop, P], crowd: _Crowd[A, R]) -> None:
        waiting, crowd.waiting = crowd.waiting, []
        for start in range(0, len(waiting), self._most):
            crowd.calls += 1
            call = self._call(place[1], waiting[start : start + self._most])
            task = new_task(call, "fencepost-crowd")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            # Behind the callers, who are woken first: those who come back at once find a crowd.
            task.add_done_callback(lambda _: self._ended(place, crowd))

    async def _call(self, of: P, batch: list[tuple[A, asyncio.Future[R]]]) -> None:
        batch = [(one, answer) for one, answer in batch if not answer.done()]
        if not batch:
            return
        results: Sequence[R]
        try:
            if len(batch) == 1:
                results = [await self.alone(of, batch[0][0])]
            else:
                self.calls += 1
                self.callers += len(batch)
                results = await self.together(of, [one for one, _ in batch])
        except Exception as error:
            for _, answer in batch:
                if not answer.done():
                    answer.set_exception(copy_error(error))
        except BaseException:
            for _, answer in batch:
                answer.cancel()
            raise
        else:
            for (_, answer), result in zip(batch, results, strict=True):
                if not answer.done():
                    answer.set_result(result)
