"""Keeps a failed node from delaying a removal on the other nodes.

A removal of several steps must run them in order, so one node that does not answer holds back the rest.
While such a removal is slow, a *hedge* probes the primaries. If only some answer, it runs the removal
on those alone. That is safe because a removal can be repeated. Only the original provides the order
and the result.
"""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from fencepost._core import commands
from fencepost._core.outage import with_fallback
from fencepost._core.port import Port, Task
from fencepost._core.script import Call
from fencepost.errors import FencepostError, Unavailable
from fencepost.wire.address import Endpoint
from fencepost.wire.cluster.nodes import Special, routable, routing_key
from fencepost.wire.cluster.slots import Slots

_INTERVAL: Final = 0.05
"""Seconds before the primaries are probed, and between checks of their answers."""


class Hedge:
    """An async context manager around the original removal.

    Args:
        io: The caller's port.
        slots: The cluster's slot map.
        remove: Runs the removal on a port, and continues after a node has failed.
    """

    def __init__(self, io: Port, slots: Slots, remove: Callable[[Port], Awaitable[object]]) -> None:
        self._io = io
        self._slots = slots
        self._remove = remove
        self._task: Task | None = None
        self._ended = False
        self._removing = False

    async def __aenter__(self) -> None:
        try:
            with contextlib.suppress(RuntimeError), with_fallback():  # No thread may be available.
                self._task = self._io.spawn(self._watch())
        except BaseException:
            self._ended = True  # The thread may have started, and nothing else would end it.
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # In this order: either the hedge sees the end before its next call, or this waits for it.
        self._ended = True
        if self._task is None:
            return
        if self._removing and isinstance(error, FencepostError | None):
            await self._io.wait(self._task)  # A late call could remove the caller's next value.
        else:
            self._task.cancel()

    async def _watch(self) -> None:
        served: set[Endpoint] = set()
        primaries: set[Endpoint] = set()
        silent: set[Endpoint] = set()
        with contextlib.ExitStack() as probes, contextlib.suppress(RuntimeError):
            while not self._ended:
                await self._io.sleep(_INTERVAL)
                if not silent:
                    probes.close()
                    keys = self._slots.primaries()
                    primaries = set(keys)
                    silent = set(keys)
                    for node, key in keys.items():
                        probes.callback(self._io.spawn(self._probe(node, key, silent)).cancel)
                elif healthy := primaries - silent.copy() - served:
                    served |= healthy
                    await self._remove_from(healthy)

    async def _probe(self, node: Endpoint, key: str, silent: set[Endpoint]) -> None:
        with contextlib.suppress(FencepostError):
            await self._io.run(commands.read("EXISTS", key))
            silent.discard(node)

    async def _remove_from(self, nodes: set[Endpoint]) -> None:
        port = _PartialPort(self._io, self._slots, lambda node: node in nodes and not self._ended)
        self._removing = True
        with contextlib.suppress(FencepostError):  # The original reports the failure.
            await self._remove(cast("Port", port))
        self._removing = False


class _PartialPort:
    """A port whose calls fail at once unless ``allows`` accepts their node."""

    def __init__(self, io: Port, slots: Slots, allows: Callable[[Endpoint], bool]) -> None:
        self._io = io
        self._slots = slots
        self._allows = allows

    def __getattr__(self, name: str) -> Any:
        return getattr(self._io, name)

    async def run(self, call: Call[Any]) -> Any:
        [reply] = await self.all([call])
        return reply

    async def all(self, calls: Sequence[Call[Any]], return_exceptions: bool = False) -> list[Any]:
        allowed = [call for call in calls if self._allows(await self._node_of(call))]
        replies = dict(zip(allowed, await self._io.all(allowed, return_exceptions), strict=True))
        skipped = Unavailable("the node does not answer, so nothing was sent")
        if len(allowed) < len(calls) and not return_exceptions:
            raise skipped
        return [replies.get(call, skipped) for call in calls]

    async def _node_of(self, call: Call[Any]) -> Endpoint:
        key = routing_key(call)
        if isinstance(key, Special):
            key = routing_key(await routable(self._io, self._slots, call, key))
        return self._slots.owner(key)
