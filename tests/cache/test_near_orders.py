"""A fetch against an invalidation, and against a lost link: every order of their steps, with the real ``NearCache``.

A network of three parts that each keep their own order: the reader's connection, the tracker's, the writer's.
What is held when all is quiet must be what the server has. The server is a model of one key, for many orders,
or a real one that tracks: then its own words are delivered, one by one, when the order says so.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hiredis import pack_command

from fencepost import Client
from fencepost.cache.near import NearCache, NearOptions
from fencepost.wire.address import parse_url
from fencepost.wire.sync.connection import Connection, open_connection

OPTIONS = NearOptions(ttl=3600.0)


class Model:
    """A server with one key, and its words of changes on their way."""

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
        self.pushes.clear()  # what was on its way is lost

    def track(self) -> None:
        self.tracked = True


class Real:
    """The same of a real server: what it says is read at once, and delivered later."""

    def __init__(self, url: str, namespace: str, client: Client) -> None:
        self._url, self._key, self._client = url, f"{namespace}:k", client
        self.pushes: deque[str] = deque()
        self._told: Connection | None = None

    def begin(self) -> Real:
        """As it was at first."""
        if self._told is None:
            self.track()
        self._client.command("SET", self._key, 1)
        self._hear()
        self.pushes.clear()
        return self

    @property
    def value(self) -> int:
        return int(self._client.command("GET", self._key))

    def write(self) -> None:
        self._client.command("INCR", self._key)
        self._hear()

    def _hear(self) -> None:
        if self._told is None:
            return
        self._told.tell(pack_command(("PING",)))
        answered = False  # after all that it had to tell
        while not answered:
            for reply in self._told.hear():
                answered = not isinstance(reply, list)
                if not answered:
                    self.pushes.extend("k" for name in reply[1] if name.decode() == self._key)

    def cut(self) -> None:
        assert self._told is not None
        self._told.close("cut")
        self._told = None
        self.pushes.clear()

    def track(self) -> None:
        self._told = open_connection(parse_url(self._url), 30.0, 30.0)
        words = ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", self._key)
        assert self._told.ask(pack_command(words), math.inf) == b"OK"


class World:
    """A server, who is told of its changes, and the steps of everybody."""

    def __init__(self, make: Callable[[], NearCache], server: Model | Real) -> None:
        self.server = server
        self.near = make()
        self.near.on_connect()

    def reader(self) -> Iterator[None]:
        if self.near.get("k") is None:
            mark = self.near.reserve("k")
            yield
            answer = self.server.value
            yield
            if mark is not None:
                self.near.store("k", mark, answer, 0.0, math.inf)
        yield

    def writer(self) -> Iterator[None]:
        self.server.write()
        yield

    def own_writer(self) -> Iterator[None]:
        """In this process: it drops before and after."""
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
    """One order: at each step the choice says who goes on. Gives what is held wrong, and the fan-out.

    ``choices`` is grown to its end; the next order is that of ``following``.
    """
    world = World(make, serve())
    going = [getattr(world, name)() for name in actors]
    widths: list[int] = []
    at = 0
    while going or world.server.pushes:
        width = len(going) + bool(world.server.pushes)
        if at == len(choices):
            choices.append(0)
        widths.append(width)
        chosen = choices[at]
        at += 1
        if chosen == len(going):
            world.deliver()
        elif next(going[chosen], StopIteration) is StopIteration:
            del going[chosen]
    held = world.near.get("k")
    while choices and choices[-1] + 1 >= widths[len(choices) - 1]:
        choices.pop()
    if choices:
        choices[-1] += 1
    return (held if held is not None and held != world.server.value else None), len(choices)


def explore(
    make: Callable[[], NearCache],
    actors: tuple[str, ...],
    most: int,
    *,
    first: bool = False,
    serve: Callable[[], Model | Real] = Model,
) -> tuple[int, int]:
    """All orders, up to a bound: how many, and how many end with something old (``first``: until one does)."""
    choices: list[int] = []
    orders = wrong = 0
    while orders < most:
        stale, more = play(make, actors, choices, serve)
        orders += 1
        wrong += stale is not None
        if not more or (first and wrong):
            return orders, wrong
    raise AssertionError(f"more than {most:,} orders")


def ours() -> NearCache:
    return NearCache(OPTIONS, lambda key: key, now=lambda: 0.0)


class Unmarked(NearCache):
    """The usual client: what was read is held."""

    def store(self, key: str, mark: object, value: Any, asked: float, fresh: float) -> bool:
        self.entries.set(key, value)
        return True


class OldMarks(NearCache):
    """A loss empties what is held, and forgets that reads are under way."""

    def on_disconnect(self) -> None:
        self.listening = False
        self.entries.clear()

    def on_connect(self) -> None:
        self.listening = True


class Unemptied(NearCache):
    """A loss is not noticed."""

    def on_disconnect(self) -> None: ...

    def on_connect(self) -> None:
        self.listening = True


class OnlyBefore(NearCache):
    """Own changes are not dropped, since the server will tell of them."""

    def drop(self, key: str) -> None: ...


def made(kind: type[NearCache]) -> Callable[[], NearCache]:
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
    orders, wrong = explore(ours, actors, 60_000)
    assert orders > 10
    assert wrong == 0


@pytest.mark.explore
@pytest.mark.parametrize(
    "actors",
    [("reader", "own_writer", "cutter"), ("reader", "reader", "own_writer")],
    ids="-".join,
)
def test_fetch_against_invalidate_in_every_order_deep(actors: tuple[str, ...]) -> None:
    orders, wrong = explore(ours, actors, 3_000_000)
    assert orders > 10_000
    assert wrong == 0


@pytest.mark.parametrize(
    ("kind", "actors"),
    [
        (Unmarked, ("reader", "writer")),
        (OldMarks, ("reader", "writer", "cutter")),
        (Unemptied, ("reader", "writer", "cutter")),
    ],
    ids=lambda one: one.__name__ if isinstance(one, type) else "-".join(one),
)
def test_without_a_guard_some_order_leaves_something_old(
    kind: type[NearCache], actors: tuple[str, ...]
) -> None:
    """The controls: the usual client among them."""
    orders, wrong = explore(made(kind), actors, 60_000, first=True)
    assert (wrong, orders > 0) == (1, True)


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
def test_a_real_server_tells_of_it_in_every_order(
    actors: tuple[str, ...], serve: Callable[[], Real]
) -> None:
    orders, wrong = explore(ours, actors, 60_000, serve=serve)
    assert orders > 10
    assert wrong == 0


def test_a_real_server_leaves_something_old_with_the_usual_client(
    serve: Callable[[], Real],
) -> None:
    assert explore(made(Unmarked), ("reader", "writer"), 5_000, first=True, serve=serve)[1] == 1
    actors = ("reader", "writer", "cutter")
    assert explore(made(Unemptied), actors, 5_000, first=True, serve=serve)[1] == 1


def test_who_writes_reads_it_next_whatever_is_heard() -> None:
    """Nothing is delivered: what this process changed is gone from it all the same."""

    def after(kind: type[NearCache]) -> Any:
        world = World(made(kind), Model())
        for _ in world.reader():
            pass
        for _ in world.own_writer():
            pass
        return world.near.get("k")

    assert after(NearCache) is None
    assert after(OnlyBefore) == 1  # the control


def test_lettuce_3481_an_invalidation_between_the_get_and_the_local_put() -> None:
    """lettuce#3481, cashews: the put is refused, since its mark is gone."""
    world = World(ours, Model())
    reader = world.reader()
    next(reader)  # asked
    next(reader)  # answered: the old value
    next(world.writer())
    world.deliver()
    next(reader)  # the put
    assert world.near.get("k") is None
    for _ in world.reader():
        pass
    assert world.near.get("k") == world.server.value


def test_a_bound_on_marks_only_keeps_answers_out() -> None:
    near = ours()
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
