"""Scripted interleavings of known cache races, run on the real scripts. See README.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from fencepost import Client
from fencepost.cache import Loaded
from fencepost.cache.arguments import DEFAULT_READ, ReadOptions
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.lookup import Lookup
from fencepost.cache.scripts import SCRIPTS
from fencepost.errors import OutcomeUnknown, Unavailable, WaitTimeout
from fencepost.testing import Play, SimPort
from support.explore import mutate
from support.worlds.cache import (
    KEY,
    Actor,
    make_context,
    packed,
    read_through,
    refresh_key,
    unpacked,
)

TAGGED = ReadOptions(tags=("g",))
LOAD = "{0}.get {0}.claim {0}.load {0}.publish"


class Stage:
    """One cache key, its source, and the actors that use them."""

    def __init__(self, client: Client, ctx: CacheContext) -> None:
        self.client, self.ctx = client, ctx
        self.keys = ctx.keys(KEY)
        self.value: Any = "old"
        self.loads = 0

    def reads(self, read: ReadOptions = DEFAULT_READ) -> Actor:
        def load() -> Any:
            self.loads += 1
            return self.value

        return lambda io: read_through(io, self.ctx, load, read)

    def refreshes(self, read: ReadOptions = DEFAULT_READ) -> Actor:
        """Return an actor that refreshes the current entry in the background."""

        def load() -> Any:
            self.loads += 1
            return self.value

        seen = Lookup("early", self.stored)
        background = ReadOptions(read.tags, optional=True, background=True)
        return lambda io: refresh_key(io, self.ctx, KEY, load, background, seen)

    def invalidates(self, hard: bool = True, revision: int | None = None) -> Actor:
        return lambda io: write.invalidate(io, self.ctx, {KEY: revision}, hard=hard)

    def drops_tag(self) -> Actor:
        return lambda io: write.invalidate_tags(io, self.ctx, ("g",))

    def play(self, schedule: str, **actors: Actor) -> Play:
        play = Play(self.client.port, **actors)
        play.run(schedule)
        return play

    def put(self, value: Any, **more: Any) -> None:
        self.client.command("SET", self.keys.entry, packed(value, **more), "PX", 600_000)

    @property
    def stored(self) -> Any:
        return unpacked(self.client.command("GET", self.keys.entry))

    @property
    def cached(self) -> Any:
        return None if self.stored is None else self.stored.value


@pytest.fixture(scope="module")
def client(server_url: str) -> Iterator[Client]:
    with Client.from_url(server_url) as client:
        yield client


@pytest.fixture
def stage(client: Client, namespace: str) -> Stage:
    return Stage(client, make_context(namespace, wait=0))


KEEPS_LEASE = mutate(SCRIPTS, "invalidate", "  redis.call('DEL', lease)\n", "")
UNCONDITIONAL = mutate(SCRIPTS, "publish", "writing or older or owner ~= token", "false")


def other(stage: Stage, **changes: Any) -> Stage:
    """Return a second stage with its own keys, for a negative control."""
    ctx = make_context(stage.ctx.prefix[1:9], "other", wait=0, **changes)
    return Stage(stage.client, ctx)


# -- a paused owner


def test_paused_owner_resumes_after_its_successor_published(stage: Stage) -> None:
    """A cache that locks the refresh and then runs SET would restore the old value."""

    def run(on: Stage) -> Any:
        play = on.play("a.get a.claim a.load", a=on.reads())
        on.client.command("DEL", on.keys.lease)
        on.value = "new"
        play.add(b=on.reads())
        play.run(LOAD.format("b") + " a.publish")
        return play, on.cached

    play, cached = run(stage)
    assert cached == "new"
    play.run("a.get")  # The rejected loader reads again.
    assert (play.result("a").value, play.result("a").status) == ("new", "reread")
    _, cached = run(other(stage, scripts=UNCONDITIONAL))
    assert cached == "old"  # The control fails.


# -- FusionCache#625, open-metadata#28902, caffeine#193: an invalidate while a load runs


def test_invalidation_during_a_load(stage: Stage) -> None:
    def run(on: Stage) -> Play:
        play = on.play("a.get a.claim a.load", a=on.reads(), w=on.invalidates())
        on.value = "new"
        play.run("w.invalidate")
        play.add(b=on.reads())
        play.run("b.get b.claim a.publish") if on is stage else play.run("a.publish")
        return play

    play = run(stage)
    assert stage.cached is None
    play.run("b.load b.publish")
    assert play.result("b").value == "new"
    play.run("a.get")
    assert play.result("a").value == "new"
    control = other(stage, scripts=KEEPS_LEASE)
    run(control)
    assert control.cached == "old"  # The control fails.


# -- FusionCache#535 and #628: tag invalidation during a load


def test_tag_invalidation_during_a_load(stage: Stage) -> None:
    play = stage.play(
        "a.get a.claim a.stamp a.load w.delete w.expire_tag a.publish",
        a=stage.reads(TAGGED),
        w=stage.drops_tag(),
    )
    assert play.result("a").published
    stage.value = "new"
    play.add(b=stage.reads(TAGGED))
    play.run("b.get b.claim b.stamp b.load b.publish")
    assert play.result("b").value == "new"


def test_tag_invalidation_during_a_background_refresh(stage: Stage) -> None:
    stage.play("a.*", a=stage.reads(TAGGED))
    stage.value = "between"
    stage.play(
        "e.claim e.stamp e.load w.delete w.expire_tag e.publish",
        e=stage.refreshes(TAGGED),
        w=stage.drops_tag(),
    )
    stage.value = "new"
    play = stage.play("b.*", b=stage.reads(TAGGED))
    assert play.result("b").value == "new"


def test_tag_invalidation_before_the_load_leaves_a_valid_entry(stage: Stage) -> None:
    play = stage.play("a.get a.claim", a=stage.reads(TAGGED), w=stage.drops_tag())
    play.run("w.delete w.expire_tag a.stamp a.load a.publish")
    assert play.result("a").value == "old"
    assert stage.play("b.*", b=stage.reads(TAGGED)).result("b").status == "hit"


# -- FusionCache#648, rockscache#12: invalidated values


def test_hard_invalidation_removes_a_stale_value(stage: Stage) -> None:
    stage.put("old", fresh_until=1, stale_ms=10**12)
    stage.value = "new"
    play = stage.play("w.invalidate a.*", w=stage.invalidates(), a=stage.reads())
    assert play.result("a").value == "new"


def test_soft_invalidation_is_never_a_hit(stage: Stage) -> None:
    stage.put("old", stale_ms=600_000)
    stage.value = "new"
    play = stage.play("w.invalidate a.*", w=stage.invalidates(hard=False), a=stage.reads())
    assert (play.result("a").value, play.result("a").status) == ("new", "loaded")


# -- caffeine#1478, #373: discarded and stuck refreshes


def test_refresh_that_was_dropped_does_not_block_the_next(stage: Stage) -> None:
    stage.put("old")
    play = stage.play(
        "e.claim e.load w.invalidate e.publish", e=stage.refreshes(), w=stage.invalidates()
    )
    stage.value = "new"
    play.add(b=stage.reads())
    play.run("b.*")
    assert stage.cached == "new"


def test_stuck_refresh_does_not_delay_expiry(stage: Stage) -> None:
    stage.put("old")
    play = stage.play("e.claim", e=stage.refreshes())
    stage.client.command("DEL", stage.keys.entry)  # Simulates expiry.
    assert play.waits_at("e") == "load"
    assert stage.cached is None


# -- rockscache#4, FusionCache#644, #646: releasing the lease on errors


def test_failed_loader_releases_its_lease(stage: Stage) -> None:
    def fails() -> Any:
        raise KeyError(KEY)

    play = stage.play(
        "a.get a.claim b.get b.claim",
        a=lambda io: read_through(io, stage.ctx, fails),
        b=stage.reads(),
    )
    with pytest.raises(WaitTimeout):
        play.result("b")
    play.run("a.fails a.release")
    with pytest.raises(KeyError):
        play.result("a")
    assert stage.client.command("EXISTS", stage.keys.lease) == 0


def test_unstorable_value_releases_its_lease(stage: Stage) -> None:
    stage.value = Loaded("v", revision=-1)
    play = stage.play("a.get a.claim a.load a.release", a=stage.reads())
    with pytest.raises(ValueError, match="revision"):
        play.result("a")
    assert stage.client.command("EXISTS", stage.keys.lease) == 0


# -- django-redis-cache#128, dogpile's default: the crash of a holder


def test_crashed_loader_blocks_its_key_only_until_the_lease_expires(stage: Stage) -> None:
    play = stage.play("a.get a.claim a.crash", a=stage.reads())
    left = stage.client.command("PTTL", stage.keys.lease)
    assert 0 < left <= 5_000
    stage.client.command("DEL", stage.keys.lease)
    play.add(b=stage.reads())
    play.run(LOAD.format("b"))
    assert stage.cached == "old"


# -- lost replies


def test_lease_is_claimed_again_after_a_slow_reply(stage: Stage) -> None:
    """On an overloaded event loop, the lease could otherwise expire before its first renewal."""
    delay = stage.ctx.options.lease

    async def late(io: SimPort) -> Any:
        io.clock = lambda: delay * stage.client.command("EXISTS", stage.keys.lease)
        return await stage.reads()(io)

    play = stage.play("a.get a.claim a.release a.claim a.load a.publish", a=late)
    assert play.result("a").published
    assert stage.loads == 1


@pytest.mark.parametrize("fault", ["lost", "cut"])
def test_claim_without_a_reply_raises(stage: Stage, fault: str) -> None:
    play = stage.play(f"a.get a.claim!{fault}", a=stage.reads())
    with pytest.raises((OutcomeUnknown, Unavailable)):
        play.result("a")


def test_publication_without_a_reply_is_confirmed_by_reading(stage: Stage) -> None:
    play = stage.play("a.get a.claim a.load a.publish!lost a.*", a=stage.reads())
    entry = play.result("a")
    assert (entry.value, entry.status, stage.loads) == ("old", "reread", 1)
    assert stage.cached == "old"


# -- revisions


def test_lagging_replica_after_an_invalidation(stage: Stage) -> None:
    stage.value = Loaded("older", revision=1)
    play = stage.play(
        "w.invalidate a.get a.claim a.load a.publish",
        w=stage.invalidates(revision=2),
        a=stage.reads(),
    )
    assert stage.cached is None
    stage.value = Loaded("new", revision=2)
    play.add(b=stage.reads())
    play.run(LOAD.format("b"))  # The replica has caught up.
    assert play.result("b").value == "new"


# -- documented limits


def test_owner_that_reads_a_lagging_copy_is_accepted(stage: Stage) -> None:
    """Without revisions, the cache cannot detect that the source lags."""
    stage.play("w.invalidate", w=stage.invalidates())
    stage.value = "lagging"
    play = stage.play("a.*", a=stage.reads())
    assert play.result("a").published
    assert stage.cached == "lagging"


def test_failover_gives_two_owners(stage: Stage) -> None:
    """The new primary does not have the lease, so two owners publish in turn."""
    play = stage.play("a.get a.claim a.load", a=stage.reads())
    dump = stage.client.command("GET", stage.keys.lease)
    stage.client.command("DEL", stage.keys.lease)  # Simulates the failover.
    stage.value = "new"
    play.add(b=stage.reads())
    play.run(LOAD.format("b"))
    assert stage.cached == "new"
    stage.client.command("SET", stage.keys.lease, dump, "PX", 5_000)  # Fails back.
    play.run("a.publish")
    assert stage.cached == "old"
