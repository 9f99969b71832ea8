"""Define a race demonstration, run it, and record the state after each step."""

import contextlib
import inspect
import itertools
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any, Literal

import redis
import sqlalchemy as sa
from sqlalchemy.pool import StaticPool

from fencepost.client import Client
from fencepost.likes import SqlLikes
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import Step
from fencepost.testing.sim.scenario import Actor

# -- The server namespace and in-memory database in which one design runs.

_metadata = sa.MetaData()
activities = sa.Table(
    "activities",
    _metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("like_count", sa.Integer, nullable=False, server_default="0"),
)
likes = sa.Table(
    "activities_likes",
    _metadata,
    sa.Column("activity_id", sa.Integer, primary_key=True),
    sa.Column("user_id", sa.String(64), primary_key=True),
)
_numbers = itertools.count(1)


class Stage(contextlib.ExitStack):
    """The resources for one design in one race. Use it as a context manager.

    Args:
        url: A disposable server.
    """

    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url
        self.namespace = f"lab{next(_numbers)}"
        self.client = self.enter_context(Client.from_url(url, namespace=self.namespace))
        self.port = self.client.port
        self.engine: sa.Engine = sa.create_engine("sqlite://", poolclass=StaticPool)
        self.callback(self.engine.dispose)
        _metadata.create_all(self.engine)
        self.store = SqlLikes(
            self.engine,
            item=activities.c.id,
            count=activities.c.like_count,
            likes=likes,
            liked_at=None,
        )
        self.store.create_tables()

    @cached_property
    def redis(self) -> Any:
        """A redis-py client with default settings and decoded replies."""
        return self.enter_context(redis.Redis.from_url(self.url, decode_responses=True))

    def item(self, *users: str) -> int:
        """Insert an item with likes from ``users``, and return its id."""
        with self.engine.begin() as connection:
            added = connection.execute(sa.insert(activities).values(like_count=len(users)))
            assert added.inserted_primary_key is not None
            item_id = int(added.inserted_primary_key[0])
            for user in users:
                connection.execute(sa.insert(likes).values(activity_id=item_id, user_id=user))
        return item_id

    def rows(self, item: int) -> set[str]:
        """Return the users who have a like row for an item."""
        with self.engine.connect() as connection:
            query = sa.select(likes.c.user_id).where(likes.c.activity_id == item)
            return set(connection.scalars(query))

    def count(self, item: int) -> int:
        """Return an item's ``like_count`` column."""
        with self.engine.connect() as connection:
            query = sa.select(activities.c.like_count).where(activities.c.id == item)
            return int(connection.execute(query).scalar_one())

    def write(self, item: int, user: str, liked: bool) -> None:
        """Insert or delete a like row and adjust the count, in one transaction."""
        of_user = (likes.c.activity_id == item) & (likes.c.user_id == user)
        with self.engine.begin() as connection:
            exists = connection.execute(sa.select(likes).where(of_user)).first() is not None
            if exists == liked:
                return
            if liked:
                connection.execute(sa.insert(likes).values(activity_id=item, user_id=user))
            else:
                connection.execute(sa.delete(likes).where(of_user))
            new_count = activities.c.like_count + (1 if liked else -1)
            connection.execute(
                sa.update(activities).where(activities.c.id == item).values(like_count=new_count)
            )

    def in_sql(self, item: int) -> dict[str, str]:
        """Describe an item's rows and count for display."""
        return {"SQL rows": format_set(self.rows(item)), "SQL like_count": str(self.count(item))}


def format_set(members: Any) -> str:
    """Format strings as a set for display."""
    return "{" + ", ".join(sorted(members)) + "}" if members else "∅"


# -- Define a race demonstration, run it, and record the state after each step.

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
