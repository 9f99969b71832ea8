"""Every order of near-cache reads, invalidations and disconnects.

The connections of the reader, the tracker and the writer each keep their own order. At the end, the
near cache must be empty or match the server. The server is either a model or a real server whose
invalidations the test delivers one at a time.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hiredis import pack_command

from fencepost import Client
from fencepost.cache.near import NearCache
from fencepost.cache.options import NearOptions
from fencepost.wire.address import parse_url
from fencepost.wire.sync.connection import Connection, open_connection

OPTIONS = NearOptions(ttl=3600.0)


class Model:
    """A model server with one key and a queue of undelivered invalidations."""

    def __init__(self) -> None:
        self.value = 1
        self.pushes: deque[str] = deque()
        self.tracked = True

    def write(self) -> None:
        self.value += 1
        if self.tracked:
            self.pushes.append("k")

    def cut(self) -> None:
        self.tracked = False
        self.pushes.clear()

    def track(self) -> None:
        self.tracked = True


class Real:
    """A real server whose invalidations are queued for later delivery."""

    def __init__(self, url: str, namespace: str, client: Client) -> None:
        self._url, self._key, self._client = url, f"{namespace}:k", client
        self.pushes: deque[str] = deque()
        self._tracking: Connection | None = None

    def begin(self) -> Real:
        """Reset to the initial state."""
        if self._tracking is None:
            self.track()
        self._client.command("SET", self._key, 1)
        self._receive()
        self.pushes.clear()
        return self

    @property
    def value(self) -> int:
        return int(self._client.command("GET", self._key))

    def write(self) -> None:
        self._client.command("INCR", self._key)
        self._receive()

    def _receive(self) -> None:
        if self._tracking is None:
            return
        self._tracking.send(pack_command(("PING",)))
        answered = False  # The reply to PING follows all pending invalidations.
        while not answered:
            for reply in self._tracking.receive():
                answered = not isinstance(reply, list)
                if not answered:
                    self.pushes.extend("k" for name in reply[1] if name.decode() == self._key)

    def cut(self) -> None:
        assert self._tracking is not None
        self._tracking.close("cut")
        self._tracking = None
        self.pushes.clear()

    def track(self) -> None:
        self._tracking = open_connection(parse_url(self._url), 30.0, 30.0)
        arguments = ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", self._key)
        assert self._tracking.request(pack_command(arguments), math.inf) == b"OK"


class World:
    """A server, a near cache and the steps of each actor."""

    def __init__(self, make: Callable[[], NearCache], server: Model | Real) -> None:
        self.server = server
        self.near = make()
        self.near.on_connect()

    def reader(self) -> Iterator[None]:
        if self.near.get("k") is None:
            reservation = self.near.reserve("k")
            yield
            reply = self.server.value
            yield
            if reservation is not None:
                self.near.store("k", reservation, reply, 0.0, math.inf)
        yield

    def writer(self) -> Iterator[None]:
        self.server.write()
        yield

    def own_writer(self) -> Iterator[None]:
        """Write from the near cache's own process."""
        self.near.drop("k")
        yield
        self.server.write()
        yield
        self.near.drop("k")
        yield

    def cutter(self) -> Iterator[None]:
        self.server.cut()
        yield
        self.near.on_disconnect()
        yield
        self.server.track()
        yield
        self.near.on_connect()
        yield

    def deliver(self) -> None:
        self.near.on_invalidate([self.server.pushes.popleft()])


def play(
    make: Callable[[], NearCache],
    actors: tuple[str, ...],
    choices: list[int],
    serve: Callable[[], Model | Real],
) -> tuple[Any, int]:
    """Run the order that ``choices`` selects, and advance ``choices`` to the next order.

    Returns the outdated value, if any, and a number that is 0 after the last order.
    """
    world = World(make, serve())
    running = [getattr(world, name)() for name in actors]
    widths: list[int] = []
    at = 0
    while running or world.server.pushes:
        width = len(running) + bool(world.server.pushes)
        if at == len(choices):
            choices.append(0)
        widths.append(width)
        chosen = choices[at]
        at += 1
        if chosen == len(running):
            world.deliver()
        elif next(running[chosen], StopIteration) is StopIteration:
            del running[chosen]
    held = world.near.get("k")
    while choices and choices[-1] + 1 >= widths[len(choices) - 1]:
        choices.pop()
    if choices:
        choices[-1] += 1
    return (held if held is not None and held != world.server.value else None), len(choices)


def explore(
    make: Callable[[], NearCache],
    actors: tuple[str, ...],
    limit: int,
    *,
    first: bool = False,
    serve: Callable[[], Model | Real] = Model,
) -> tuple[int, int]:
    """Count all orders and those that leave an outdated value. ``first`` stops at the first one."""
    choices: list[int] = []
    orders = violations = 0
    while orders < limit:
        stale, has_next = play(make, actors, choices, serve)
        orders += 1
        violations += stale is not None
        if not has_next or (first and violations):
            return orders, violations
    raise AssertionError(f"more than {limit:,} orders")


def make_near() -> NearCache:
    return NearCache(OPTIONS, lambda key: key, now=lambda: 0.0)


class IgnoresReservations(NearCache):
    """A control that ignores reservations."""

    def store(self, key: str, reservation: object, value: Any, sent: float, fresh: float) -> bool:
        self.entries.set(key, value)
        return True


class KeepsReservations(NearCache):
    """A control that keeps reservations across a disconnect."""

    def on_disconnect(self) -> None:
        self.listening = False
        self.entries.clear()

    def on_connect(self) -> None:
        self.listening = True


class IgnoresDisconnects(NearCache):
    """A control that ignores disconnects."""

    def on_disconnect(self) -> None: ...

    def on_connect(self) -> None:
        self.listening = True


class IgnoresOwnWrites(NearCache):
    """A control that waits for the server to report its own writes."""

    def drop(self, key: str) -> None: ...


def factory(kind: type[NearCache]) -> Callable[[], NearCache]:
    return lambda: kind(OPTIONS, lambda key: key, now=lambda: 0.0)


SCENARIOS = (
    ("reader", "writer"),
    ("reader", "reader", "writer"),
    ("reader", "writer", "writer"),
    ("reader", "own_writer"),
    ("reader", "writer", "cutter"),
)


@pytest.mark.parametrize("actors", SCENARIOS, ids="-".join)
def test_fetch_against_invalidate_in_every_order(actors: tuple[str, ...]) -> None:
    orders, violations = explore(make_near, actors, 60_000)
    assert orders > 10
    assert violations == 0


@pytest.mark.explore
@pytest.mark.parametrize(
    "actors",
    [("reader", "own_writer", "cutter"), ("reader", "reader", "own_writer")],
    ids="-".join,
)
def test_fetch_against_invalidate_in_every_order_deep(actors: tuple[str, ...]) -> None:
    orders, violations = explore(make_near, actors, 3_000_000)
    assert orders > 10_000
    assert violations == 0


@pytest.mark.parametrize(
    ("kind", "actors"),
    [
        (IgnoresReservations, ("reader", "writer")),
        (KeepsReservations, ("reader", "writer", "cutter")),
        (IgnoresDisconnects, ("reader", "writer", "cutter")),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "-".join(value),
)
def test_each_control_leaves_an_outdated_value(
    kind: type[NearCache], actors: tuple[str, ...]
) -> None:
    orders, violations = explore(factory(kind), actors, 60_000, first=True)
    assert (violations, orders > 0) == (1, True)


@pytest.fixture
def serve(server_url: str, namespace: str) -> Iterator[Callable[[], Real]]:
    with Client.from_url(server_url, namespace=namespace) as client:
        real = Real(server_url, namespace, client)
        yield real.begin
        real.begin().cut()


@pytest.mark.parametrize(
    "actors",
    [
        ("reader", "writer"),
        ("reader", "own_writer"),
        pytest.param(("reader", "reader", "writer"), marks=pytest.mark.explore),
        pytest.param(("reader", "writer", "cutter"), marks=pytest.mark.explore),
    ],
    ids="-".join,
)
def test_every_order_on_a_real_server(actors: tuple[str, ...], serve: Callable[[], Real]) -> None:
    orders, violations = explore(make_near, actors, 60_000, serve=serve)
    assert orders > 10
    assert violations == 0


def test_controls_leave_an_outdated_value_on_a_real_server(
    serve: Callable[[], Real],
) -> None:
    assert (
        explore(factory(IgnoresReservations), ("reader", "writer"), 5_000, first=True, serve=serve)[
            1
        ]
        == 1
    )
    actors = ("reader", "writer", "cutter")
    assert explore(factory(IgnoresDisconnects), actors, 5_000, first=True, serve=serve)[1] == 1


def test_own_write_is_visible_before_its_invalidation_arrives() -> None:

    def after(kind: type[NearCache]) -> Any:
        world = World(factory(kind), Model())
        for _ in world.reader():
            pass
        for _ in world.own_writer():
            pass
        return world.near.get("k")

    assert after(NearCache) is None
    assert after(IgnoresOwnWrites) == 1


def test_invalidation_between_reply_and_store_prevents_storing() -> None:
    """Reported in lettuce#3481."""
    world = World(make_near, Model())
    reader = world.reader()
    next(reader)
    next(reader)  # The reply has the old value.
    next(world.writer())
    world.deliver()
    next(reader)
    assert world.near.get("k") is None
    for _ in world.reader():
        pass
    assert world.near.get("k") == world.server.value


def test_reservation_limit_only_prevents_storing() -> None:
    near = make_near()
    near.on_connect()
    first = near.reserve("first")
    for number in range(70_000):
        near.reserve(f"k{number}")
    assert first is not None
    assert not near.store("first", first, 1, 0.0, 10.0)
    assert len(near._reservations) <= 65_536
    assert len(near._cache_keys) <= 2 * (near.options.maxsize + len(near._reservations)) + 1
    last = near.reserve("last")
    assert last is not None
    assert near.store("last", last, 1, 0.0, 10.0)
    near.on_invalidate(["last"])
    assert near.get("last") is None
