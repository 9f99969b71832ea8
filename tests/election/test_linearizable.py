"""Concurrent campaigns, resignations and force releases on a real server are linearizable."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from fencepost.errors import LockTimeout
from fencepost.lock.protocol import LockTarget
from fencepost.lock.scripts import SCRIPTS, Scripts
from fencepost.testing.linearizability import History, Model, check
from support.worlds.election import ElectionFace
from support.worlds.lock import altered

OpenFace = Callable[..., ElectionFace]
State = tuple[str, int]
"""The current leader and the last fencing token."""


def step(state: State, request: tuple[Any, ...], answer: Any) -> State | None:
    """The sequential model. ``elect`` returns a token or None, the others whether a term ended."""
    leader, last = state
    verb, who = request
    match verb:
        case "elect" if answer is None:
            return state if leader else None
        case "elect":
            return (who, answer) if not leader and answer > last else None
        case "resign":
            led = leader == who
            return (("" if led else leader), last) if answer == led else None
        case _:
            return ("", last) if answer == bool(leader) else None


MODEL: Model[State] = Model(("", 0), step)


async def campaign(face: ElectionFace, history: History, dice: random.Random, me: str) -> None:
    """Run one candidate's random operations and record them."""
    election = face.election(identity=me, ttl=600, renew_deadline=400, retry=100)
    make, scripts = election._lock, face.scripts  # type: ignore[attr-defined]

    def lock() -> Any:
        made = make()
        made._place = LockTarget(made.name, made._place.keys, scripts)
        return made

    election._lock = lock
    for turn in range(10):
        who = f"{me}.{turn}"
        if dice.random() < 0.15:
            with history.call("x", ("rob", who)) as call:
                call.answered(await face.call(lock().force_release) is not None)
            continue
        term = None
        with history.call("x", ("elect", who)) as call:
            try:
                term = await face.call(_take(election))
            except LockTimeout:
                call.answered(None)
            else:
                call.answered(term.fence)
        if term is None:
            continue
        for _ in range(dice.randrange(4)):
            await asyncio.sleep(0)
        with history.call("x", ("resign", who)) as call:
            await face.call(election._give_back, term)
            call.answered(term.released)


def _take(election: Any) -> Callable[[], Any]:
    """Return a function that makes one attempt, as ``lead`` and ``run`` do."""
    if asyncio.iscoroutinefunction(election._take):

        async def one() -> Any:
            return await election._take(0)

        return one
    return lambda: election._take(0)


async def record(open_face: OpenFace, seed: int, scripts: Scripts = SCRIPTS) -> History:
    history, dice = History(), random.Random(seed)
    faces = [open_face(kind) for kind in ("async", "threads", "async")]
    async with asyncio.TaskGroup() as group:
        for number, face in enumerate(faces):
            face.scripts = scripts  # type: ignore[attr-defined]
            for twin in range(2):
                mine = random.Random(dice.random())
                group.create_task(campaign(face, history, mine, f"{number}{twin}"))
    return history


@pytest.mark.parametrize("seed", range(4))
async def test_election_history_is_linearizable(open_face: OpenFace, seed: int) -> None:
    history = await record(open_face, seed)
    assert len([call for call in history.calls if call.request[0] == "elect"]) > 20
    why = check(history.calls, MODEL)
    assert why is None, str(why)


LOOKS_AWAY = altered("acquire", "if by or overtaken", "if overtaken")
FALLS = altered("acquire", "tonumber(last) + 1, near_us or now_ms * 1000", "0, 5000")


@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param(LOOKS_AWAY, id="that elect beside a leader"),
        pytest.param(FALLS, id="whose fences do not increase"),
    ],
)
async def test_control_mutant_history_is_not_linearizable(open_face: OpenFace, scripts: Scripts) -> None:
    history = await record(open_face, 1, scripts)
    assert check(history.calls, MODEL) is not None
