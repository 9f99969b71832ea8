"""Concurrent acquires, releases, force releases and cancellations on a real server are
linearizable.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from fencepost.lock.protocol import LockTarget
from fencepost.lock.scripts import SCRIPTS, Scripts
from fencepost.testing.linearizability import UNKNOWN, History, Model, check
from support.adapters.lock import LockAdapter
from support.explore import mutate
from support.histories import find_violation

OpenAdapter = Callable[..., LockAdapter]
State = tuple[str, int]
"""The current holder and the last fencing token."""


def lock_step(state: State, request: tuple[Any, ...], answer: Any) -> State | None:
    """The sequential model of a lock.

    ``take`` returns a token or None. ``end`` and ``steal`` return whether the lock was held.
    ``undo`` cleans up after a cancelled call.
    """
    holder, last = state
    verb, attempt = request
    match verb:
        case "take" if answer is UNKNOWN:
            return (attempt, last) if not holder else None
        case "take" if answer is None:
            return state if holder else None
        case "take":
            return (attempt, answer) if not holder and answer > last else None
        case "end":
            return (
                (("" if holder == attempt else holder), last)
                if answer == (holder == attempt)
                else None
            )
        case "undo":
            return ("" if holder == attempt else holder), last
        case _:
            return ("", last) if answer == bool(holder) else None


MODEL: Model[State] = Model(("", 0), lock_step)


async def use(
    api: LockAdapter, history: History, rng: random.Random, worker: str, times: int
) -> None:
    """Run one client's random operations and record them."""
    lock = api.lock(ttl=600)
    lock._target = getattr(api, "target", lock._target)
    for index in range(times):
        attempt = f"{worker}.{index}"
        if rng.random() < 0.15:
            with history.call("x", ("steal", attempt)) as call:
                call.answered(await api.call(lock.force_release) is not None)
            continue
        lease = None
        if api.kind == "async" and rng.random() < 0.25:
            with history.call("x", ("take", attempt)) as call:
                task = asyncio.create_task(lock.try_acquire())
                for _ in range(rng.randrange(4)):
                    await asyncio.sleep(0)
                task.cancel()
                [outcome] = await asyncio.gather(task, return_exceptions=True)
                if not isinstance(outcome, BaseException):
                    lease = outcome
                    call.answered(lease.fence if lease is not None else None)
            if isinstance(outcome, BaseException):
                with history.call("x", ("undo", attempt)) as call:
                    await api.settled()
                    call.answered(True)
                continue
        else:
            with history.call("x", ("take", attempt)) as call:
                lease = await api.call(lock.try_acquire)
                call.answered(lease.fence if lease is not None else None)
        if lease is None:
            continue
        for _ in range(rng.randrange(3)):
            await asyncio.sleep(0)
        with history.call("x", ("end", attempt)) as call:
            call.answered(await api.call(lease.release))


async def record(open_adapter: OpenAdapter, seed: int, scripts: Scripts = SCRIPTS) -> History:
    history, rng = History(), random.Random(seed)
    apis = [open_adapter(kind) for kind in ("async", "threads", "async")]
    async with asyncio.TaskGroup() as group:
        for number, api in enumerate(apis):
            lock = api.lock(f"x{seed}")
            api.target = LockTarget("x", lock._target.keys, scripts)  # type: ignore[attr-defined]
            for task_number in range(2):
                worker_rng = random.Random(rng.random())
                group.create_task(use(api, history, worker_rng, f"{number}{task_number}", 12))
    return history


@pytest.mark.parametrize("seed", range(4))
async def test_lock_history_is_linearizable(open_adapter: OpenAdapter, seed: int) -> None:
    history = await record(open_adapter, seed)
    assert len([call for call in history.calls if call.request[0] == "take"]) > 20
    violation = check(history.calls, MODEL)
    assert violation is None, str(violation)


NO_HOLDER_CHECK = mutate(SCRIPTS, "acquire", "if holder or overtaken", "if overtaken")
CONSTANT_FENCE = mutate(SCRIPTS, "acquire", "tonumber(last) + 1, clock_us or now_us", "0, 5000")


@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(NO_HOLDER_CHECK, id="no holder check"),
        pytest.param(CONSTANT_FENCE, id="constant fence"),
    ],
)
async def test_control_mutant_history_is_not_linearizable(
    open_adapter: OpenAdapter, scripts: Scripts
) -> None:
    violation = await find_violation(lambda seed: record(open_adapter, seed, scripts), MODEL)
    assert violation is not None
