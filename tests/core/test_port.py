"""The sync and async ports run the same protocols."""

from __future__ import annotations

import asyncio
import inspect
import threading
from typing import Any

import pytest

from fencepost import Refused
from fencepost._core.aio import AsyncPort, clock, run_to_end, token, wait_for_abandoned
from fencepost._core.backoff import Backoff
from fencepost._core.port import Cancelled, Port, run_sync
from fencepost._core.sync import SyncPort


def public(cls: type) -> dict[str, list[str]]:
    """Return the public methods of a port with their parameters."""
    return {
        name: list(inspect.signature(member).parameters)[1:] if inspect.isfunction(member) else []
        for name, member in inspect.getmembers(cls, callable)
        if not name.startswith("_")
    }


@pytest.mark.parametrize("port", [AsyncPort, SyncPort])
def test_port_implements_exactly_the_port_protocol(port: type) -> None:
    assert public(port) == public(Port)


async def protocol(io: Any, log: list[str]) -> str:
    """Call each method of the port once."""
    log.append(await io.run("one"))
    log.extend(await io.all(["two", "three"]))
    log.append(await io.call(lambda text: text, "four"))
    await io.sleep(0)

    async def background() -> str:
        await io.sleep(0)
        return "five"

    log.append(await io.wait(io.spawn(background())))
    assert io.token() != io.token()
    assert 0 <= io.chance() < 1
    before = io.now()
    assert io.now() >= before
    assert io.server_ms() == 1.0
    return "done"


EXPECTED_LOG = ["one", "two", "three", "four", "five"]


def sync_port() -> SyncPort:
    return SyncPort(lambda call: call, lambda calls, _: list(calls), lambda: 1.0)


def test_protocol_runs_on_both_ports() -> None:
    async def run(call: Any) -> Any:
        return call

    async def run_all(calls: Any, _: bool) -> Any:
        return list(calls)

    in_sync: list[str] = []
    assert run_sync(protocol(sync_port(), in_sync)) == "done"
    in_loop: list[str] = []
    assert asyncio.run(protocol(AsyncPort(run, run_all, lambda: 1.0), in_loop)) == "done"
    assert in_sync == in_loop == EXPECTED_LOG


def test_protocol_that_suspends_is_refused() -> None:
    async def suspends() -> None:
        await asyncio.sleep(0)

    with pytest.raises(RuntimeError, match="port"):
        run_sync(suspends())


def test_error_of_a_protocol_passes_through_the_driver() -> None:
    async def fails() -> None:
        raise LookupError("mine")

    with pytest.raises(LookupError, match="mine"):
        run_sync(fails())


def test_sync_port_refuses_a_coroutine_function() -> None:
    async def load() -> None: ...

    for plain in (load, lambda: load()):
        with pytest.raises(Refused, match="async client"):
            run_sync(sync_port().call(plain))


async def test_async_port_runs_a_plain_function_in_a_thread_and_awaits_another() -> None:
    port = AsyncPort(None, None, lambda: 0.0)  # type: ignore[arg-type]
    loop_thread = threading.get_ident()

    async def current_thread() -> int:
        return threading.get_ident()

    assert await port.call(threading.get_ident) != loop_thread
    assert await port.call(current_thread) == loop_thread
    assert await port.call(lambda: current_thread()) == loop_thread


@pytest.mark.parametrize("kind", ["loop", "threads"])
async def test_a_function_that_raises_stop_iteration_raises(kind: str) -> None:
    """A future cannot hold StopIteration, so the caller would otherwise hang."""
    port: Any = AsyncPort(None, None, lambda: 0.0) if kind == "loop" else sync_port()  # type: ignore[arg-type]
    with pytest.raises(RuntimeError, match="raised StopIteration"):
        await port.call(next, iter(()))


def test_spawned_thread_is_stopped_in_its_sleep_and_at_its_next_step() -> None:
    port, asleep = sync_port(), threading.Event()

    async def sleeper() -> None:
        asleep.set()
        await port.sleep(3600)

    async def runner() -> None:
        while True:
            await port.run("step")

    for work in (sleeper(), runner()):
        task = port.spawn(work)
        task.cancel()
        with pytest.raises(Cancelled):
            run_sync(port.wait(task))
    assert run_sync(port.run("the caller goes on")) == "the caller goes on"


def test_spawned_error_is_raised_where_it_is_waited_for() -> None:
    port = sync_port()

    async def fails() -> None:
        raise LookupError("beside")

    with pytest.raises(LookupError, match="beside"):
        run_sync(port.wait(port.spawn(fails())))


def test_token_is_long_and_new_each_time() -> None:
    tokens = {token() for _ in range(10_000)}
    assert len(tokens) == 10_000
    assert {len(value) for value in tokens} == {22}
    assert clock() <= clock()


def test_backoff_grows_to_its_cap_and_is_spread() -> None:
    backoff = Backoff(0.1, 2.0)
    ceilings = [backoff.delay(tries, 1.0) for tries in range(8)]
    assert ceilings == sorted(ceilings)
    assert ceilings[0] == pytest.approx(0.1)
    assert ceilings[-1] == 2.0
    assert backoff.delay(3, 0.0) == backoff.delay(3, 1.0) / 2
    assert backoff.delay(10**9, 0.5) <= 2.0


async def test_closing_waits_only_for_work_whose_caller_was_cancelled():
    proceed = asyncio.Event()
    caller = asyncio.create_task(run_to_end(proceed.wait()))
    await asyncio.sleep(0)
    await wait_for_abandoned(3600)
    caller.cancel()
    await asyncio.wait([caller])
    asyncio.get_running_loop().call_soon(proceed.set)
    await wait_for_abandoned(3600)
    assert proceed.is_set()
