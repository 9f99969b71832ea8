"""Simulated fan-out to the servers of a quorum, with one step per request."""

from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any

from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable
from fencepost.testing.sim.port import SimPort
from fencepost.wire.fanout import NOT_SENT

Answers = Sequence[Any]


@dataclass
class SimFanout:
    """Sends the requests of each round one at a time, in a fixed order.

    Args:
        io: The actor's port.
        order: Server indices in the order that requests arrive.
        clock_ms: The caller's wall clock. With 0, fencing tokens get no help from the clock.
    """

    io: SimPort
    order: tuple[int, ...]
    clock_ms: float = 0.0
    last: Answers = ()

    async def each(
        self,
        calls: Sequence[Any],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None = None,
    ) -> list[Any]:
        answers: list[Any] = [NOT_SENT if call is None else None for call in calls]
        for number in self.order:
            if calls[number] is not None:
                answers[number] = await self._run(calls[number], number)
        if late is not None:
            late(answers)
        return answers

    async def columns(self, calls: Sequence[Sequence[Any]]) -> list[list[Any]]:
        columns: list[list[Any]] = [[] for _ in calls]
        for number in self.order:
            for call in calls[number]:
                columns[number].append(await self._run(call, number))
        return columns

    async def _run(self, call: Any, number: int) -> Any:
        try:
            answer = await self.io.run(call)
        except (Unavailable, OutcomeUnknown) as error:
            return type(error)(str(error))
        except FencepostError as error:
            return error
        # One real server plays all members, which need distinct identities.
        if hasattr(answer, "server"):
            return replace(answer, server=f"s{number}")
        return answer

    def now(self) -> float:
        return self.io.now()

    def server_ms(self) -> float:
        return self.clock_ms

    def token(self) -> str:
        return self.io.token()

    def chance(self) -> float:
        return self.io.chance()

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        return await self.io.call(fn, *args)
