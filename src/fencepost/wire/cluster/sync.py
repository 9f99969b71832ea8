"""Sync transport for a cluster, with one ``SyncServer`` per node."""

from collections import defaultdict, deque
from collections.abc import Sequence
from time import monotonic
from typing import Any, NamedTuple

from fencepost._core.port import run_sync
from fencepost._core.script import Call
from fencepost._core.sync import SyncPort
from fencepost.errors import FencepostError
from fencepost.wire.cluster.nodes import BaseCluster, Special, migration_safe, routable, routing_key
from fencepost.wire.failures import no_connection
from fencepost.wire.resp import Moved
from fencepost.wire.sync.server import Chunk, SyncServer
from fencepost.wire.transport import Transport


class _Result(NamedTuple):
    node: SyncServer
    position: int  # Of the call in its batch.
    reply: Any


class SyncCluster(BaseCluster[SyncServer], Transport):
    """The cluster transport of all threads."""

    _node_type = SyncServer

    def run[T](self, call: Call[T]) -> T:
        node, call = self._route(call)
        return node.run(call)

    def run_shared[T](self, call: Call[T]) -> T:
        node, call = self._route(call)
        return node.run_shared(call)

    def _route[T](self, call: Call[T]) -> tuple[SyncServer, Call[T]]:
        """Return the node for a call, and the call adapted to a cluster."""
        key = routing_key(call)
        if type(key) is not Special:
            return self.nodes.for_key(key), migration_safe(call)
        if key is Special.SCAN:
            self.endpoint()  # Loads the slot map.
            self.nodes.follow_map()
        io = SyncPort(self.run, self.all, self.server_ms)
        return self._route(run_sync(routable(io, self.endpoint, call, key)))

    def _send_chunk(self, calls: Sequence[Call[Any]], timeout: float) -> list[Any]:
        start = monotonic()
        calls = list(calls)
        by_node = defaultdict(list)
        for position, call in enumerate(calls):
            node, calls[position] = self._route(call)
            by_node[node].append(position)
        results = self._pipeline(by_node, calls, start + timeout)
        # A first batch, or one after a failover, can have many redirects. Resend them together.
        redirected = defaultdict(list)
        for node, position, reply in results:
            if type(reply) is Moved:
                target = self.nodes.next_for(calls[position], node.endpoint, reply)
                redirected[target].append(position)
        if redirected:
            results = [result for result in results if type(result.reply) is not Moved]
            results += self._pipeline(redirected, calls, start + timeout)
        outcomes: list[Any] = [None] * len(calls)
        for node, position, reply in results:
            outcomes[position] = node.finish(calls[position], reply, start, timeout)
        return outcomes

    def _pipeline(
        self, by_node: dict[SyncServer, list[int]], calls: Sequence[Call[Any]], deadline: float
    ) -> list[_Result]:
        """Send every node its calls, and then read all replies.

        An unreachable node uses only its share of the time. Its calls come last in the result, so
        that retrying them does not delay the others.
        """
        # All threads acquire connections in the same order, which prevents deadlocks.
        nodes = sorted(by_node, key=id)
        results: list[_Result] = []
        unsent: list[_Result] = []
        sent: deque[tuple[SyncServer, Chunk]] = deque()
        try:
            for done, node in enumerate(nodes):
                now = monotonic()
                share = (deadline - now) / (len(nodes) - done + 1)  # One is for the replies.
                try:
                    chunk = node.write_chunk([calls[n] for n in by_node[node]], now + share)
                except FencepostError as error:  # Each call is retried by itself.
                    self.nodes.refresh_soon()
                    failure = no_connection(self._call_timeout, str(error))
                    unsent += [_Result(node, position, failure) for position in by_node[node]]
                else:
                    sent.append((node, chunk))
            while sent:
                node, chunk = sent.popleft()
                replies = zip(by_node[node], node.read_chunk(chunk, deadline), strict=True)
                results += [_Result(node, *pair) for pair in replies]
        finally:
            for node, chunk in sent:
                node.abandon_chunk(chunk)
        return results + unsent

    def close(self) -> None:
        for node in self.nodes.close():
            node.close()
