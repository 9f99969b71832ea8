"""Concurrent campaigns, resignations and force releases on a real server are linearizable."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from fencepost._core.port import run_sync
from fencepost.errors import LockTimeout
from fencepost.lock.protocol import LockTarget
from fencepost.lock.scripts import SCRIPTS, Scripts
from fencepost.testing.linearizability import History, Model, check
from support.explore import mutate
from support.histories import find_violation
from support.worlds.election import ElectionAdapter

OpenAdapter = Callable[..., ElectionAdapter]
State = tuple[str, int]
"""The current leader and the last fencing token."""


def step(state: State, request: tuple[Any, ...], answer: Any) -> State | None:
    """The sequential model. ``elect`` returns a token or None, the others whether a term ended."""
    leader, last = state
    operation, candidate = request
    match operation:
        case "elect" if answer is None:
            return state if leader else None
        case "elect":
            return (candidate, answer) if not leader and answer > last else None
        case "resign":
            led = leader == candidate
            return (("" if led else leader), last) if answer == led else None
        case _:
            return ("", last) if answer == bool(leader) else None


MODEL: Model[State] = Model(("", 0), step)


async def campaign(
    api: ElectionAdapter, history: History, rng: random.Random, name: str, identity: str
) -> None:
    """Run one candidate's random operations and record them."""
    election = api.election(name, identity=identity, ttl=600, renew_deadline=400, retry=100)
    make, scripts = election._lock, api.scripts  # type: ignore[attr-defined]

    def lock() -> Any:
        instance = make()
        instance._target = LockTarget(instance.name, instance._target.keys, scripts)
        return instance

    election._lock = lock
    for attempt in range(10):
        candidate = f"{identity}.{attempt}"
        if rng.random() < 0.15:
            with history.call("x", ("force_release", candidate)) as call:
                call.answered(await api.call(lock().force_release) is not None)
            continue
        term = None
        with history.call("x", ("elect", candidate)) as call:
            try:
                term = await drive(api, election._acquire(0))
            except LockTimeout:
                call.answered(None)
            else:
                call.answered(term.fence)
        if term is None:
            continue
        for _ in range(rng.randrange(4)):
            await asyncio.sleep(0)
        with history.call("x", ("resign", candidate)) as call:
            await drive(api, election._release(term))
            call.answered(term.released)


async def drive(api: ElectionAdapter, coroutine: Any) -> Any:
    """Run an internal coroutine on the loop, or in a thread for the sync API."""
    return await (coroutine if api.kind == "async" else api.call(run_sync, coroutine))


async def record(open_adapter: OpenAdapter, seed: int, scripts: Scripts = SCRIPTS) -> History:
    history, rng = History(), random.Random(seed)
    apis = [open_adapter(kind) for kind in ("async", "threads", "async")]
    async with asyncio.TaskGroup() as group:
        for number, api in enumerate(apis):
            api.scripts = scripts  # type: ignore[attr-defined]
            for index in range(2):
                candidate_rng = random.Random(rng.random())
                group.create_task(
                    campaign(api, history, candidate_rng, f"x{seed}", f"{number}{index}")
                )
    return history


@pytest.mark.parametrize("seed", range(4))
async def test_election_history_is_linearizable(open_adapter: OpenAdapter, seed: int) -> None:
    history = await record(open_adapter, seed)
    assert len([call for call in history.calls if call.request[0] == "elect"]) > 20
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
