"""Lets a removal reach the healthy nodes of a cluster although another node has failed."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Self

from fencepost._core.commands import Scan
from fencepost._core.port import Port
from fencepost.errors import FencepostError
from fencepost.wire.retry import is_temporary, with_fallback


class IndependentSteps:
    """A block whose steps all run. It raises their first server failure at its end.

    The order of the steps holds only if none fails, so the caller must repeat a failed block.
    """

    def __init__(self) -> None:
        self.failure: FencepostError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if error is None and self.failure is not None:
            raise self.failure

    @contextlib.contextmanager
    def step(self) -> Iterator[None]:
        """Run one step. After a failure, it does not wait again for a server that is down."""
        try:
            with contextlib.nullcontext() if self.failure is None else with_fallback():
                yield
        except FencepostError as error:
            if not is_temporary(error):
                raise
            self.failure = self.failure or error

    async def scan(
        self, io: Port, pattern: str, count: int, visit: Callable[[list[bytes]], Awaitable[None]]
    ) -> None:
        """Pass each page of matching keys to ``visit``, and skip the nodes that fail."""
        cursor = 0
        while True:
            call = Scan(cursor, pattern, count)
            following = None
            with self.step():
                following, page = await io.run(call)
                await visit(page)
            cursor = call.next_node if following is None else int(following)
            if cursor == 0:
                return
