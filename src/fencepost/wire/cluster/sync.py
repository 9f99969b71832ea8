"""A cluster as threads see it: a pool of sockets a node. See ``cluster``, whose rules are the same."""

from __future__ import annotations

from collections import deque
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fencepost.errors import FencepostError, ServerError
from fencepost.wire.cluster.nodes import Nodes, Odd, finding, found, key_of, scanning, whole
from fencepost.wire.cluster.slots import Slots, slot_of
from fencepost.wire.resp import Moved
from fencepost.wire.sync.server import SyncServer
from fencepost.wire.transport import Transport

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost._core.script import Call
    from fencepost.observe import Hook
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions
    from fencepost.wire.sync.server import Sent

T = TypeVar("T")
_UNSENT: Final = object()
"""The outcome of a call whose node could not be reached yet."""


class _Node(SyncServer):
    """One node; it knows the others."""

    _follows = True

    def __init__(
        self, cluster: SyncCluster, place: Endpoint, options: WireOptions, hook: Hook
    ) -> None:
        super().__init__(place, options, hook)
        self._cluster = cluster

    def next_for(self, call: Call[Any], error: FencepostError | None) -> SyncServer:
        return self._cluster.nodes.next_for(call, self._locate, error)

    def once(self, call: Call[Any], deadline: float, whole: bool, asking: bool) -> Any:
        try:
            return super().once(call, deadline, whole, asking)
        except FencepostError:
            # Now, and not before the next try: there may be none, and the next call needs the map.
            self._cluster.place.look_soon()
            raise


class SyncCluster(Transport):
    """All nodes for the threads of one process; see ``pool.SyncServer``.

    Args:
        place: Which node has which slots.
        options: Budgets and bounds, of each node.
        hook: Where events go.
    """

    def __init__(self, place: Slots, options: WireOptions, hook: Hook) -> None:
        self.place = place
        self.nodes: Nodes[SyncServer] = Nodes(place, lambda at: _Node(self, at, options, hook))
        self._owners = self.nodes.owners
        self._clock = self._owners[0]
        self._budget = options.budget

    def run(self, call: Call[T]) -> T:
        keys = call.keys
        if keys:
            call = call if call.script is None else whole(call)
            return self._owners[slot_of(keys[0])].run(call)
        call = self._placed(call)
        return self.nodes.of(key_of(call)).run(call)

    def run_shared(self, call: Call[T]) -> T:
        call = self._placed(call)
        return self.nodes.of(key_of(call)).run_shared(call)

    def _placed(self, call: Call[T]) -> Call[T]:
        """The call, with a key by which it finds its node if it needs one."""
        key = key_of(call)
        if key is Odd.SCAN:
            self.place()  # the map must be known
            return scanning(self.place, call)
        if key is Odd.UNKNOWN:
            try:
                return found(call, self.run(finding(call)))
            except ServerError:  # it has none; or it is wrong, which its own answer says best
                return found(call, None)
        return whole(call)

    def outcomes(self, calls: Sequence[Call[Any]], within: float | None = None) -> list[Any]:
        start = monotonic()
        budget = self._budget if within is None else within
        calls = [self._placed(call) for call in calls]
        shares: dict[SyncServer, list[int]] = {}
        for number, call in enumerate(calls):
            shares.setdefault(self.nodes.of(key_of(call)), []).append(number)
        answers = _exchange(shares, calls, start + budget)
        # Who was sent on goes on together: all of a first batch may be, or all that a lost node had.
        moved: dict[SyncServer, list[int]] = {}
        for node, number, outcome in answers:
            if type(outcome) is Moved:
                there = node.next_for(calls[number], outcome)
                moved.setdefault(there, []).append(number)
        if moved:
            answers = [one for one in answers if type(one[2]) is not Moved]
            answers += _exchange(moved, calls, start + budget)
        outcomes: list[Any] = [None] * len(calls)
        for node, number, outcome in answers:
            call = calls[number]
            try:
                if outcome is _UNSENT:
                    outcomes[number] = node.carry_on(call, None, start, budget)
                elif isinstance(outcome, FencepostError):
                    outcomes[number] = node.carry_on(call, outcome, start, budget)
                else:
                    outcomes[number] = call.parse(outcome)
            except FencepostError as error:
                outcomes[number] = error
        return outcomes

    def server_ms(self) -> float:
        if not self._clock.linked:
            self._clock = next((one for one in self.nodes.all() if one.linked), self._clock)
        return self._clock.server_ms()

    def close(self) -> None:
        for node in self.nodes.close():
            node.close()

    def forget(self) -> None:
        for node in self.nodes.forget():
            node.forget()


def _exchange(
    by_node: dict[SyncServer, list[int]], calls: Sequence[Call[Any]], deadline: float
) -> list[tuple[SyncServer, int, Any]]:
    """Send each node its share, in slices, then read all replies: an outcome a call, with its node.

    A node that can't be reached takes no more than its part of the time, so that the others are served; what
    it was to be sent comes last.
    """
    # In one order everywhere: threads that hold a connection to one node and wait for one to the next must
    # not wait for each other.
    shares = [(node, by_node[node]) for node in sorted(by_node, key=id)]
    outcomes: list[tuple[SyncServer, int, Any]] = []
    unsent: list[tuple[SyncServer, int, Any]] = []
    while shares:
        sent: deque[tuple[SyncServer, list[int], Sent]] = deque()
        left: list[tuple[SyncServer, list[int]]] = []
        try:
            for waiting, (node, numbers) in zip(range(len(shares), 0, -1), shares, strict=True):
                now = monotonic()
                until = now + (deadline - now) / (waiting + 1)  # one part is for the replies
                try:
                    connection, count, _ = node.send([calls[n] for n in numbers], 0, until)
                except FencepostError:  # no connection: nothing of its share was sent
                    unsent += [(node, number, _UNSENT) for number in numbers]
                else:
                    sent.append((node, numbers, (connection, count, deadline)))
            while sent:
                node, numbers, what = sent.popleft()
                replies = node.read(what)
                outcomes += [(node, *one) for one in zip(numbers, replies, strict=False)]
                if len(replies) < len(numbers):
                    left.append((node, numbers[len(replies) :]))
        finally:
            for node, _, what in sent:
                node.abandon(what)
        shares = left
    return outcomes + unsent
