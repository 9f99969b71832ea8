"""A stateful property test of likes against a dict of sets.

Hypothesis interleaves likes, reads, key losses and crashing flushers on real servers. Replies get
lost, and transactions fail before or after COMMIT.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, ClassVar

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from sqlalchemy import create_engine

from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.likes import SqlLikes
from fencepost.likes.protocol.load_buckets import Sizes
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.scripts import SCRIPTS, Scripts
from likes.races.schedules import BEGIN_DIRTY, FILL_DIRTY, LOGGING, REPLAY
from support.worlds.likes import TABLES, Lab, count_of, drifted, metadata, must_fail, without

if TYPE_CHECKING:
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost.likes.store import Committed, ShardId
    from fencepost.testing import Play
    from support.worlds.likes import Actor

USERS = ["u1", "u4"]  # Their buckets differ.
VARIANTS: list[dict[str, Any]] = [{}, {"full_max": 0}, {"batch_changes": 1}]
users = st.sampled_from(USERS)


class Machine(RuleBasedStateMachine):
    """One item and two users. Flushers and readers can pause at any step."""

    lab: ClassVar[Unreliable]

    @initialize(first=st.sets(users))
    def begin(self, first: set[str]) -> None:
        self.item = self.lab.item(*sorted(first))
        self.truth = set(first)
        self.paused: list[tuple[str, Play]] = []
        # An actor's tokens come from its name, and the protocol requires them to be unique.
        self.names: Iterator[str] = (f"a{number}" for number in itertools.count())

    # -- users

    @rule(user=users, liked=st.booleans())
    def click(self, user: str, liked: bool) -> None:
        result = self.lab.do(self.lab.set(self.item, user, liked))
        before = user in self.truth
        (self.truth.add if liked else self.truth.discard)(user)
        assert result.changed is (before is not liked)
        assert result.count == len(self.truth)

    @rule(user=users)
    def toggle(self, user: str) -> None:
        self.click(user, user not in self.truth)

    @rule(user=users)
    def read(self, user: str) -> None:
        assert self.lab.read(self.item, user) == LikeStatus(user in self.truth, len(self.truth))

    # -- flushers and readers that run step by step

    @rule(steps=st.integers(0, 2))
    def start_flusher(self, steps: int) -> None:
        self.start(self.lab.flush(self.item), steps)

    @rule(user=users, steps=st.integers(0, 4))
    def start_reader(self, user: str, steps: int) -> None:
        self.start(self.lab.status(self.item, user), steps)

    @rule(user=users, steps=st.integers(0, 2))
    def start_load_of_a_state(self, user: str, steps: int) -> None:
        self.start(self.lab.load(self.item, user), steps)

    @rule(steps=st.integers(0, 6))
    def start_load_in_pieces(self, steps: int) -> None:
        self.start(self.lab.load_likers(self.item, Sizes(page=1, bucket=2, piece=1)), steps)

    def start(self, actor: Actor, steps: int) -> None:
        name = next(self.names)
        self.paused.append((name, self.lab.play(**{name: actor})))
        self.step(*self.paused[-1], steps)

    @precondition(lambda self: self.paused)
    @rule(index=st.integers(0, 5), steps=st.integers(1, 4))
    def resume(self, index: int, steps: int) -> None:
        if self.paused:
            self.step(*self.paused[index % len(self.paused)], steps)

    def step(self, name: str, play: Play, steps: int) -> None:
        for _ in range(steps):
            step = play.waits_at(name)
            if step is None:
                self.paused.remove((name, play))
                play.result(name)
                break
            play.run(f"{name}.{step}")
        assert drifted(self.lab.engine) == []

    @rule(user=users, steps=st.integers(1, 3))
    def flush_around_a_change(self, user: str, steps: int) -> None:
        self.start_flusher(steps)
        self.toggle(user)
        self.resume(-1, 9)

    @rule(user=users, steps=st.integers(1, 2))
    def undo_a_change_during_its_flush(self, user: str, steps: int) -> None:
        self.toggle(user)
        self.flush_around_a_change(user, steps)
        assert self.lab.drain() == 0
        assert self.lab.rows(self.item) == self.truth

    @rule(user=users, steps=st.integers(1, 4))
    def read_around_a_change(self, user: str, steps: int) -> None:
        self.start_reader(user, steps)
        self.toggle(user)
        self.resume(-1, 9)

    @rule(user=users, liked=st.booleans(), fault=st.sampled_from(["lost", "dropped", "cut"]))
    def click_with_lost_reply(self, user: str, liked: bool, fault: str) -> None:
        """Lose the first reply and retry."""
        play = self.lab.play(a=self.lab.set(self.item, user, liked))
        play.run(f"a.set!{fault} a.*")
        before = user in self.truth
        (self.truth.add if liked else self.truth.discard)(user)
        result = self.lab.do(self.lab.set(self.item, user, liked))
        assert result.count == len(self.truth)
        if fault != "lost":
            assert result.changed is (before is not liked)

    @rule(when=st.sampled_from(["before", "after"]))
    def database_fails(self, when: str) -> None:
        """Fail a flush before or after its COMMIT."""
        play = self.lab.play(a=self.lab.flush(self.item))
        with self.lab.failing(when):
            play.run("a.claim")
            if play.waits_at("a") == "commit":
                play.run("a.commit")
                with pytest.raises((Unavailable, OutcomeUnknown)):
                    play.result("a")
        play.run("a.*")
        assert drifted(self.lab.engine) == []

    @precondition(lambda self: self.paused)
    @rule(index=st.integers(0, 5), fault=st.sampled_from(["lost", "cut", "crash"]))
    def fail(self, index: int, fault: str) -> None:
        name, play = self.paused.pop(index % len(self.paused))
        step = play.waits_at(name)
        if step is not None:
            play.run(f"{name}.crash" if fault == "crash" else f"{name}.{step}!{fault} {name}.*")

    # Harmless key losses

    @rule()
    def expire(self) -> None:
        """Expire keys that have a TTL."""
        for key in self.keys("N", "L:0", "L:1", "G", "W"):
            if self.lab.pttl(key) > 0:
                self.lab.delete(key)

    def keys(self, *parts: str) -> list[str]:
        return [f"{self.lab.keys.tag}:{part}:{self.item}" for part in parts]

    @rule(part=st.sampled_from(["N", "L:0", "L:1", "G", "W", "E"]))
    def lose(self, part: str) -> None:
        self.lab.delete(self.lab.keys.epoch_record if part == "E" else self.keys(part)[0])
        self.lab.open()

    # Total loss, after which SQL defines the expected state

    @rule()
    def lose_everything(self) -> None:
        self.lab.flushall()
        self.lab.open()
        self.truth = self.lab.rows(self.item)

    # -- invariants

    @invariant()
    def cache_is_right(self) -> None:
        """The head and the buckets hold the truth, also while no read would show them."""
        head = self.lab.head(self.item) if hasattr(self, "item") else None
        if head and head.epoch == self.lab.known.epoch:
            assert head.not_liked.count == len(self.truth)
            assert self.lab.cached_likers(self.item) in (None, self.truth)

    def teardown(self) -> None:
        if not hasattr(self, "item"):
            return
        self.lab.open()
        self.lab.assert_visible(self.item, self.truth, USERS)
        assert self.lab.drain() == 0
        assert self.lab.rows(self.item) == self.truth
        assert count_of(self.lab.engine, self.item) == len(self.truth)
        self.lab.assert_visible(self.item, self.truth, USERS)


class Unreliable(Lab):
    """A lab whose database can be made to fail."""

    @contextlib.contextmanager
    def failing(self, when: str) -> Iterator[None]:
        """Each transaction ends in an error: undone (``before``), or committed (``after``)."""

        def broken(shard_id: ShardId, *args: Any) -> Committed:
            if when == "after":
                commit(shard_id, *args)
                raise OutcomeUnknown("the reply to COMMIT was lost")
            raise Unavailable("the database undid it")

        commit = self.store.commit
        self.store.commit = broken  # type: ignore[method-assign]
        broken.__name__ = "commit"
        try:
            yield
        finally:
            self.store.commit = commit  # type: ignore[method-assign]


def run(
    url: str,
    namespace: str,
    home: Path,
    variants: list[dict[str, Any]],
    scripts: Scripts = SCRIPTS,
    engine: Engine | None = None,
    only: str | None = None,
    **bounds: Any,
) -> None:
    """Run the machine. ``only`` names the one rule to use beside ``expire``."""
    unused = {
        name: functools.partialmethod(method)  # Hypothesis does not take this for a rule.
        for name, method in vars(Machine).items()
        if only and hasattr(method, "hypothesis_stateful_rule") and name not in (only, "expire")
    }
    common: dict[str, Any] = {
        "deadline": None,
        "derandomize": True,
        "database": None,
        "report_multiple_bugs": False,
        "suppress_health_check": list(HealthCheck),
    }
    for number, options in enumerate(variants):
        name = f"{namespace}-{number}"
        with Unreliable(url, name, home, scripts=scripts, engine=engine, **options) as lab:
            machine = type("LikesMachine", (Machine,), {"lab": lab, **unused})
            run_state_machine_as_test(machine, settings=settings(**{**common, **bounds}))


def test_likes_are_sets(server_url: str, namespace: str, tmp_path: Path) -> None:
    """Small items, items that are read in pages, and journals that are flushed one change at a time."""
    run(server_url, namespace, tmp_path, VARIANTS, max_examples=20, stateful_step_count=20)


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control: equal tokens"])
def test_load_that_was_taken_over_cannot_store(
    server_url: str, namespace: str, tmp_path: Path, control: bool
) -> None:
    with Unreliable(server_url, namespace, tmp_path, full_max=0) as lab:
        machine = type("LikesMachine", (Machine,), {"lab": lab})()
        machine.begin(set())
        if control:
            machine.names = itertools.repeat("a")
        machine.start_reader("u1", 4)
        machine.click_with_lost_reply("u1", True, "lost")
        machine.start_load_in_pieces(1)
        machine.fail(0, "lost")
        with must_fail() if control else contextlib.nullcontext():
            machine.cache_is_right()


@pytest.fixture
def engine(request: pytest.FixtureRequest, kind: str) -> Iterator[Engine]:
    engine = create_engine(request.getfixturevalue(f"{kind}_url"))
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    yield engine
    engine.dispose()


@pytest.mark.rotate("variant", keep=["postgres-pages"])
@pytest.mark.parametrize("variant", range(len(VARIANTS)), ids=["small", "pages", "one by one"])
@pytest.mark.parametrize("kind", ["postgres", "mariadb"])
def test_likes_are_sets_on_database_servers(
    server_url: str, namespace: str, tmp_path: Path, engine: Engine, variant: int
) -> None:
    variants = VARIANTS[variant : variant + 1]
    run(
        server_url,
        namespace,
        tmp_path,
        variants,
        engine=engine,
        max_examples=8,
        stateful_step_count=20,
    )


@pytest.mark.explore
@pytest.mark.parametrize("variant", range(len(VARIANTS)), ids=["small", "pages", "one by one"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_likes_are_sets_in_long_runs(
    server_url: str,
    namespace: str,
    tmp_path: Path,
    kind: str,
    variant: int,
    request: pytest.FixtureRequest,
) -> None:
    engine = request.getfixturevalue("engine") if kind == "postgres" else None
    variants = VARIANTS[variant : variant + 1]
    bounds = {"max_examples": 300, "stateful_step_count": 40, "derandomize": False}
    run(server_url, namespace, tmp_path, variants, engine=engine, **bounds)


@pytest.mark.parametrize(
    ("verb", "guard", "instead", "only"),
    [
        ("ack", "stored[n] == entries[first + n][2]", "true", "undo_a_change_during_its_flush"),
        ("begin", BEGIN_DIRTY, "false", "toggle"),
        ("set", LOGGING, "", "read_around_a_change"),
        ("store", REPLAY, "", "read_around_a_change"),
    ],
    ids=["exact ack", "dirty", "log", "replay"],
)
def test_control_model_detects_each_missing_guard(
    server_url: str, namespace: str, tmp_path: Path, verb: str, guard: str, instead: str, only: str
) -> None:
    scripts = without(verb, guard, instead)
    if verb == "begin":
        scripts = dataclasses.replace(scripts, fill=without("fill", FILL_DIRTY).fill)
    with must_fail():
        run(
            server_url,
            namespace,
            tmp_path,
            VARIANTS[:1],
            scripts,
            only=only,
            max_examples=150,
            stateful_step_count=20,
            phases=[Phase.generate],
        )
