"""Concurrent operations on semaphores and read/write locks are linearizable."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from fencepost.lock.scripts import SHARED_SCRIPTS, Scripts
from fencepost.testing.linearizability import UNKNOWN, History, Model, check
from support.adapters.lock import LockAdapter
from support.explore import mutate
from support.histories import find_violation

OpenAdapter = Callable[..., LockAdapter]
PERMITS = 4
State = tuple[frozenset[tuple[str, int]], int]
"""The holders with their weights, and the last fencing token."""


def share_step(state: State, request: tuple[Any, ...], answer: Any) -> State | None:
    """The sequential model of a semaphore.

    ``take`` returns a token or None. ``end`` returns whether the lease was held, and ``steal`` the
    number of holders. ``undo`` cleans up after a cancelled call.
    """
    held, last = state
    verb, attempt, weight = request
    share = (attempt, weight)
    room = sum(item for _, item in held) + weight <= PERMITS
    match verb:
        case "take" if answer is UNKNOWN:
            return (held | {share}, last) if room else None
        case "take" if answer is None:
            return None if room else state
        case "take":
            return (held | {share}, answer) if room and answer > last else None
        case "end":
            return (held - {share}, last) if answer == (share in held) else None
        case "undo":
            return (held - {share}, last)
        case _:
            return (frozenset(), last) if answer == len(held) else None


MODEL: Model[State] = Model((frozenset(), 0), share_step)


async def use(
    api: LockAdapter, history: History, rng: random.Random, worker: str, choose_operation: Any
) -> None:
    """Run one client's random operations and record them."""
    for index in range(10):
        weight, take, steal = choose_operation(api, rng)
        request = (f"{worker}.{index}", weight)
        if rng.random() < 0.1:
            with history.call("x", ("steal", *request)) as call:
                call.answered(len(await api.call(steal)))
            continue
        lease = None
        with history.call("x", ("take", *request)) as call:
            if api.kind == "async" and rng.random() < 0.25:
                task = asyncio.create_task(take())
                for _ in range(rng.randrange(4)):
                    await asyncio.sleep(0)
                task.cancel()
                [outcome] = await asyncio.gather(task, return_exceptions=True)
            else:
                outcome = await api.call(take)
            if not isinstance(outcome, BaseException):
                lease = outcome
                call.answered(lease.fence if lease is not None else None)
        if isinstance(outcome, BaseException):
            with history.call("x", ("undo", *request)) as call:
                await api.settled()
                call.answered(True)
        if lease is None:
            continue
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(0)
        with history.call("x", ("end", *request)) as call:
            call.answered(await api.call(lease.release))


def semaphore_operations(name: str, scripts: Scripts) -> Callable[..., Any]:
    def choose_operation(api: LockAdapter, rng: random.Random) -> Any:
        semaphore = api.client.semaphore(name, permits=PERMITS, ttl=600)
        semaphore._target = replace(semaphore._target, scripts=scripts)
        weight = rng.choice((1, 1, 2, 3, 4))

        def take() -> Any:
            return semaphore.try_acquire(weight=weight)

        async def take_async() -> Any:
            return await semaphore.try_acquire(weight=weight)

        return weight, take_async if api.kind == "async" else take, semaphore.force_release

    return choose_operation


def rwlock_operations(name: str, scripts: Scripts) -> Callable[..., Any]:
    """Model a reader as one permit and a writer as all. There are only ``PERMITS`` clients."""

    def choose_operation(api: LockAdapter, rng: random.Random) -> Any:
        lock = api.client.rwlock(name, ttl=600)
        lock._read_target = replace(lock._read_target, scripts=scripts)
        lock._write_target = replace(lock._write_target, scripts=scripts)
        side = rng.choice(("read", "read", "write"))
        weight = 1 if side == "read" else PERMITS
        return weight, getattr(lock, side)().try_acquire, lock.force_release

    return choose_operation


async def record(
    open_adapter: OpenAdapter,
    seed: int,
    kind: Callable[..., Any],
    scripts: Scripts = SHARED_SCRIPTS,
) -> History:
    history, rng = History(), random.Random(seed)
    apis = [open_adapter(api) for api in ("async", "threads", "async", "threads")]
    async with asyncio.TaskGroup() as group:
        for number, api in enumerate(apis):
            worker_rng = random.Random(rng.random())
            group.create_task(use(api, history, worker_rng, str(number), kind(f"x{seed}", scripts)))
    return history


KINDS = pytest.mark.parametrize(
    "kind", [semaphore_operations, rwlock_operations], ids=["semaphore", "read/write lock"]
)


@KINDS
@pytest.mark.parametrize("seed", range(3))
async def test_history_is_linearizable(open_adapter: OpenAdapter, seed: int, kind: Any) -> None:
    history = await record(open_adapter, seed, kind)
    assert len([call for call in history.calls if call.request[0] == "take"]) > 20
    violation = check(history.calls, MODEL)
    assert violation is None, str(violation)


NO_ROOM = mutate(SHARED_SCRIPTS, "acquire", "if used <= room and overtaken", "if overtaken")
CONSTANT_FENCE = mutate(SHARED_SCRIPTS, "acquire", "tonumber(last) + 1, now_us", "0, 5000")


@KINDS
@pytest.mark.parametrize(
    "scripts", [NO_ROOM, CONSTANT_FENCE], ids=["no limit check", "constant fence"]
)
async def test_control_mutant_history_is_not_linearizable(
    open_adapter: OpenAdapter, kind: Any, scripts: Scripts
) -> None:
    violation = await find_violation(lambda seed: record(open_adapter, seed, kind, scripts), MODEL)
    assert violation is not None
