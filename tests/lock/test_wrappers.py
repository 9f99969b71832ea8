"""A lock above other decorators holds while the body runs, or refuses the function."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import io
from collections.abc import Callable
from typing import Any

import prometheus_client
import pytest
from asgiref.sync import async_to_sync

from fencepost.errors import Refused
from fencepost.lock import wrappers
from support.adapters.lock import LockAdapter

OpenAdapter = Callable[..., LockAdapter]


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    wrappers._warn_once.cache_clear()


def without_wraps(function: Any) -> Any:
    return lambda *args, **kwargs: function(*args, **kwargs)


def timed(function: Any) -> Any:
    return functools.wraps(function)(without_wraps(function))


class Timer:
    def __init__(self, function: Any) -> None:
        self.function = function

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.function(*args, **kwargs)


def as_object(function: Any) -> Any:
    class Payments:
        @timed
        async def __call__(self, number: int) -> Any:
            return await function(number)

    return Payments()


WRAPPERS = {
    "wraps": timed,
    "prometheus": prometheus_client.Summary("pay", "Payments", registry=None).time(),
    "partial": lambda function: timed(functools.partial(timed(function))),
    "class": lambda function: functools.update_wrapper(Timer(function), function),
    "object": as_object,
    "method": lambda function: as_object(function).__call__,
}
LOCKS = {
    "lock": lambda client, name: client.lock(name),
    "reentrant": lambda client, name: client.lock(name, reentrant=True),
    "semaphore": lambda client, name: client.semaphore(name, permits=1),
    "reader": lambda client, name: client.rwlock(name).read(),
    "writer": lambda client, name: client.rwlock(name).write(),
}


async def send(number: int = 1) -> int:
    return number


@pytest.fixture
def threads(open_adapter: OpenAdapter) -> LockAdapter:
    return open_adapter("threads")


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
async def test_wrapped_async_def_runs_under_the_lock(
    rival: LockAdapter, wrap: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def pay(number: int) -> Any:
        return await rival.lock("invoice:42").locked_by()

    assert await rival.lock("invoice:{number}")(wrap(pay))(42) is not None
    assert await wrap(pay)(42) is None
    assert not caplog.records


@pytest.mark.parametrize("make", LOCKS.values(), ids=LOCKS)
async def test_each_kind_of_lock_holds_or_refuses(
    rival: LockAdapter, threads: LockAdapter, make: Any
) -> None:
    assert await make(rival.client, "x")(timed(rival.keys))()
    with pytest.raises(Refused, match="use AsyncClient"):
        await threads.call(make(threads.client, "x")(timed(rival.keys)))
    assert not await rival.keys()


@pytest.mark.parametrize("wrap", [*WRAPPERS.values(), without_wraps, Timer])
async def test_sync_lock_refuses_a_wrapped_async_def(threads: LockAdapter, wrap: Any) -> None:
    with pytest.raises(Refused, match="use AsyncClient"):
        await threads.call(threads.lock()(wrap(send)), 1)


async def test_body_runs_unlocked_without_the_check(
    rival: LockAdapter, threads: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wrappers.SyncCheck, "check_result", lambda self, result: None)
    body = await threads.call(threads.lock()(timed(rival.lock().locked_by)))
    assert await body is None


@pytest.mark.parametrize("wrap", [without_wraps, Timer, async_to_sync])
async def test_async_refusal_gives_the_condition_first(rival: LockAdapter, wrap: Any) -> None:
    with pytest.raises(Refused, match=r"; if it returns a coroutine, .* If it has .* use Client"):
        rival.lock()(wrap(send))


async def test_async_lock_covers_the_task_of_a_wrapper(rival: LockAdapter) -> None:
    holder = rival.lock().locked_by
    start = functools.wraps(holder)(lambda: asyncio.create_task(holder()))
    assert await rival.lock()(start)() is not None


async def test_async_lock_returns_a_plain_value_and_warns_once(
    rival: LockAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    locked = rival.lock()(functools.wraps(send)(lambda: 7))
    assert [await locked(), await locked()] == [7, 7]
    assert caplog.text.count("nothing to await") == 1


async def test_sync_lock_allows_a_wrapper_that_finishes_or_starts_the_work(
    threads: LockAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    for run in (async_to_sync(send), functools.wraps(send)(lambda n: asyncio.run(send(n)))):
        assert await threads.call(threads.lock()(run), 2) == 2
    start = functools.wraps(send)(lambda: asyncio.create_task(send()))
    assert not caplog.records
    assert await threads.lock()(start)() == 1
    assert "runs after the lock's release" in caplog.text


async def test_sync_lock_refuses_a_functions_own_coroutine(threads: LockAdapter) -> None:
    with pytest.raises(Refused, match="returned a coroutine"):
        threads.lock()(lambda number: send(number + 1))(7)


async def test_wrapped_generator_is_refused_unless_the_wrapper_reads_it(
    rival: LockAdapter, threads: LockAdapter
) -> None:
    def rows() -> Any:
        yield 1

    async def later() -> Any:
        yield 1

    for wrapped in (
        timed(rows),
        timed(later),
        without_wraps(rows),
        contextlib.contextmanager(rows),
        timed(contextlib.asynccontextmanager(later)),
    ):
        with pytest.raises(Refused, match="around its yield"):
            threads.lock()(wrapped)()

    @functools.wraps(later)
    async def awaited() -> Any:
        return later()

    with pytest.raises(Refused, match="around its yield"):
        await rival.lock()(awaited)()
    with pytest.raises(Refused, match="is a generator"):
        rival.lock()(contextlib.asynccontextmanager(later))
    assert threads.lock()(functools.wraps(rows)(lambda: list(rows())))() == [1]
    assert threads.lock()(functools.wraps(rows)(lambda: io.BytesIO(bytes(rows()))))().read()


async def test_recursive_function_can_be_decorated(threads: LockAdapter) -> None:
    def count(*args: Any, **kwargs: Any) -> int:
        return 1 + count(*args[1:], **kwargs) if args else 0

    locked = threads.lock()(count)
    assert not inspect.iscoroutinefunction(locked)
    assert locked("a", "b") == 2
