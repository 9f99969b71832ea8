"""One key takes nine in ten of all reads: what that costs its node, before and after each reaction to it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Final

from benches.cluster import cluster
from benches.runner import Case, Row, Scale, compare
from fencepost import AsyncClient
from fencepost.cache import HotOptions, NearOptions
from fencepost.hotkeys import HotKeysOptions

CLIENTS: Final = 32  # each for a process: what is read at once in one shares a request
CALLERS: Final = 64
OTHERS: Final = 1000
VALUE: Final = "x" * 4000
COUNT: Final = HotKeysOptions(every=8, interval=0.25, enter=200.0, leave=50.0)
REACTIONS: Final = {
    "held near": HotOptions(near=NearOptions(ttl=60.0, values="shared")),
    "copied": HotOptions(near=None, copies=16, copies_ttl=1.0),
    "from a replica": HotOptions(near=None, replica_lag=1.0),
}


def _spent(nodes: list[Any]) -> list[float]:
    """Seconds of processor that each node has used."""
    told = [node.info("cpu") for node in nodes]
    return [one["used_cpu_user"] + one["used_cpu_sys"] for one in told]


class _Side:
    """A cache under that load, with a reaction or without."""

    def __init__(
        self, clients: list[AsyncClient], nodes: list[Any], hot: HotOptions | None
    ) -> None:
        self._clients, self._nodes, self._hot = clients, nodes, hot
        self._caches: list[Any] = [client.cache("p", ttl=3600.0, hot=hot) for client in clients]

    async def _call(self, worker: int, calls: int) -> None:
        get = self._caches[worker % CLIENTS].get
        for n in range(calls):
            key = "hot" if (n + worker) % 10 else str((n * 31 + worker) % OTHERS)
            await get(key, lambda: VALUE)

    async def calls(self, calls: int) -> float:
        """Microseconds a read of the node that has most to do."""
        before = _spent(self._nodes)
        await asyncio.gather(*(self._call(worker, calls // CALLERS) for worker in range(CALLERS)))
        spent = [now - then for now, then in zip(_spent(self._nodes), before, strict=True)]
        return max(spent) / calls * 1e6

    async def warm(self) -> None:
        """Everything is cached, and whoever reacts counts."""
        cache = self._caches[0]
        await cache.get_many(map(str, range(OTHERS)), lambda keys: dict.fromkeys(keys, VALUE))
        for client in self._clients if self._hot is not None else ():
            await client.hotkeys.start(COUNT)

    def _reacts(self, cache: Any) -> bool:
        if self._hot is None:
            return True
        if self._hot.near is not None:
            return "hot" in cache._local.near.entries
        known = cache._local.headers.get("hot")
        return known is not None and not known.direct and getattr(known, "addresses", True)

    async def react(self) -> None:
        """While the other side had its turn the key has cooled."""
        while not all(map(self._reacts, self._caches)):
            await self.calls(CALLERS * 20)


@contextlib.asynccontextmanager
async def _side(nodes: list[Any], name: str, hot: HotOptions | None) -> AsyncIterator[_Side]:
    port = nodes[0].connection_pool.connection_kwargs["port"]
    url = f"redis+cluster://127.0.0.1:{port}"
    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient.from_url(url, namespace=name))
            for _ in range(CLIENTS)
        ]
        side = _Side(clients, nodes, hot)
        await side.warm()
        yield side


async def _measure(nodes: list[Any], reaction: str, scale: Scale) -> list[Row]:
    calls = max(int(20_000 * scale.seconds), 2000)
    costs: tuple[list[float], list[float]] = ([], [])
    async with (
        _side(nodes, "with", REACTIONS[reaction]) as ours,
        _side(nodes, "without", None) as peer,
    ):
        for _ in range(scale.rounds):
            for n, side in enumerate((ours, peer)):
                await side.react()
                costs[n].append(await side.calls(calls))
    what = f"a key with 90 % of the reads, {reaction}: its node, a read"
    return [compare(what, "µs CPU", costs[0], "nothing done", costs[1])]


def _react(reaction: str, scale: Scale) -> list[Row]:
    with cluster(replicas=REACTIONS[reaction].replica_lag is not None) as nodes:
        return asyncio.run(_measure(nodes, reaction, scale))


def cases() -> list[Case]:
    return [Case(f"hotkeys reaction, {name}", partial(_react, name)) for name in REACTIONS]
