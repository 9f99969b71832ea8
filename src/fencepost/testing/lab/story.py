"""Define a race demonstration, run it, and record the state after each step."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from fencepost.testing.lab.stage import Stage
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import Step
from fencepost.testing.sim.scenario import Actor

Kind = Literal["usual", "fix", "ours", "peer"]
"""A common design, a common fix, fencepost, or a third-party library."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """Whether a design behaved correctly, with an explanation."""

    holds: bool
    text: str


Check = Callable[[Play], Verdict]


def verdict(holds: bool, success: str, failure: str) -> Verdict:
    """Return a verdict with the explanation that applies."""
    return Verdict(holds, success if holds else failure)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """A design that is ready to run.

    Args:
        actors: The actors by name, as for ``Play``.
        picture: Returns the current server and database state as labelled strings.
        verdict: Checks the result after the last step.
        notes: Step descriptions by label. The default is the first line of the script's header or
            the function's docstring.
    """

    actors: Mapping[str, Actor]
    picture: Callable[[], dict[str, str]]
    verdict: Check
    notes: Mapping[str, str] = field(default_factory=dict)


SceneFactory = Callable[[Stage], Scene]


@dataclass(frozen=True, slots=True, kw_only=True)
class Column:
    """One design in a race demonstration, displayed as a column.

    Args:
        name: A short identifier.
        kind: ``usual`` (a common design), ``fix``, ``ours`` (fencepost) or ``peer`` (a library).
        title: A short description of the design.
        by: The library that it uses, which ``fencepost lab --against`` matches.
        schedule: The steps to run, in the syntax of ``Play``.
        scene: Creates the design's actors and checks.
    """

    name: str
    kind: Kind
    title: str
    by: str
    schedule: str
    scene: SceneFactory


def usual(name: str, title: str, schedule: str, scene: SceneFactory) -> Column:
    """Return the column of a common design on redis-py."""
    return Column(
        name=name, kind="usual", title=title, by="redis-py", schedule=schedule, scene=scene
    )


def fix(name: str, title: str, schedule: str, scene: SceneFactory, by: str = "redis-py") -> Column:
    """Return the column of a common fix."""
    return Column(name=name, kind="fix", title=title, by=by, schedule=schedule, scene=scene)


def ours(title: str, schedule: str, scene: SceneFactory) -> Column:
    """Return the column of fencepost."""
    name = "fencepost"
    return Column(name=name, kind="ours", title=title, by=name, schedule=schedule, scene=scene)


@dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    """A demonstration of one race.

    Args:
        name: The identifier on the command line.
        title: A one-line summary.
        sense: A short explanation of the race and its consequence.
        columns: The designs to compare, with fencepost last.
        race: The race's id in the test suite's catalogue, if any.
        peers: Designs that use third-party libraries in separate environments.
    """

    name: str
    title: str
    sense: str
    columns: tuple[Column, ...]
    race: str = ""
    peers: tuple[Column, ...] = ()


@dataclass(frozen=True, slots=True)
class Beat:
    """One executed step.

    Args:
        actor: The actor's name, or an empty string for the initial state.
        step: The step's label.
        note: A description of the step.
        picture: The server and database state after the step.
    """

    actor: str
    step: str
    note: str
    picture: dict[str, str]


@dataclass(frozen=True, slots=True)
class Performed:
    """The steps and result of running one design."""

    column: Column
    verdict: Verdict
    beats: tuple[Beat, ...]

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        shown = {
            name: getattr(self.column, name) for name in ("name", "kind", "title", "by", "schedule")
        }
        return {**shown, **asdict(self.verdict), "beats": [asdict(beat) for beat in self.beats]}


def perform(column: Column, stage: Stage) -> Performed:
    """Run a design's schedule and check its result.

    Raises:
        PlayError: The schedule names a step that cannot run next.
    """
    scene = column.scene(stage)
    play = Play(stage.port, **scene.actors)
    beats = [Beat("", "", "Initial state.", scene.picture())]
    try:
        for action in column.schedule.split():
            actor, _, step = action.partition(".")
            note = _note(scene, play, actor, step)
            play.run(action)
            beats.append(Beat(actor, step, note, scene.picture()))
        return Performed(column, scene.verdict(play), tuple(beats))
    finally:
        play.close()


def _note(scene: Scene, play: Play, actor: str, step: str) -> str:
    if step == "crash":
        return "The process crashes and loses its memory."
    pending = play.step_of(actor)
    return scene.notes.get(step) or ("" if pending is None else describe(pending))


def describe(step: Step) -> str:
    """Describe a step by its script's summary, its command, or its function's docstring."""
    if step.calls:
        call = step.calls[0]
        if call.script is not None:
            return call.script.contract.summary.removesuffix(".")
        return " ".join(str(argument) for argument in call.args)
    first = (inspect.getdoc(step.fn) or "").partition("\n")[0]
    return first or step.label
