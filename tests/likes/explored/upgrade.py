"""Scenarios with a process of release 0.4.0, the switch to journal format 2, and its undo."""

from __future__ import annotations

import contextlib
from typing import Any

from fencepost.likes.protocol.upgrade import switch_format

from fencepost.errors import Overloaded
from fencepost.journal.protocol import open_now
from fencepost.likes.protocol.shard import Shards
from fencepost.testing import Scenario, SimPort, View, expiry, failover, flush_all
from fencepost.testing.models.loads import read_through
from likes.explored import cached
from likes.explored.earlier_release import EarlierProcess
from likes.explored.world import (
    LIKE,
    UNLIKE,
    LikesWorld,
    Protocol,
    RejectsUser3,
    Scanning,
    explored,
    with_invariant,
)
from support.worlds.likes import knowing


class MixedWorld(LikesWorld):
    """A world in which ``old`` supplies the actors of release 0.4.0."""

    def __init__(self, old_is_running: bool = True, **options: Any) -> None:
        super().__init__(**options)
        self.old = EarlierProcess(
            self, self.known if old_is_running and self.format == "1" else None
        )

    def scenario(self, *args: Any, **actors: Any) -> Scenario:
        observe = {"old_set": self.old.on_set, "old_invalidate": self.on_invalidate}
        return with_invariant(super().scenario(*args, **actors), **observe)

    def full_hash(self, *fields: Any) -> list[Any]:
        """Return the commands that store the hash of an item whose only liker is user 1."""
        fields = fields or ("#e", 1, "#full", 1, "u1", 1)
        return cached.hash_commands(self.old.hash, "#n", 1, "#born", cached.DEADLINE, *fields)

    def starts_reading(self) -> Protocol:
        """A new process that opens the shard and loads the likers."""

        async def work(io: SimPort) -> None:
            with contextlib.suppress(Overloaded):  # The final check needs the switch's own result.
                await read_through(io, knowing(self.shard, None), "1", "1")

        return work

    def switch(self, wanted: str, then: Protocol | None = None) -> Protocol:
        """``finish_upgrade`` or its undo, and what the operator starts once that has returned."""

        async def work(io: SimPort) -> None:
            def reopen(number: int) -> Any:
                return open_now(io, self.shard, wanted_format=wanted)

            await switch_format(Scanning(io, self.shard), Shards([self.shard]), reopen)
            if then is not None:
                await then(io)

        return work


@explored(deep="format1")
def both_releases_like(**options: Any) -> Scenario:
    """Each release loads the item for a change of the same user."""
    w = MixedWorld(**options)
    actors = {"o": w.old.sets(1, UNLIKE), "s": w.sets((1, 1, LIKE)), "f": w.flush()}
    return w.scenario({"x": expiry()}, **actors)


@explored("format1")
def old_release_flushes(**options: Any) -> Scenario:
    """The old flusher must revoke what the new release has loaded."""
    w = MixedWorld(**options)
    actors = {"o": w.old.sets(1, UNLIKE), "s": w.sets((1, 1, LIKE)), "g": w.old.flush()}
    return w.scenario(setup=w.full_hash(), **actors)


@explored(deep="format1")
def old_load_during_new_flush(**options: Any) -> Scenario:
    """The new flusher must revoke the old release's tokens."""
    w = MixedWorld(**options)
    actors = {"o": w.old.load(1), "s": w.sets((1, 1, UNLIKE)), "f": w.flush()}
    return w.scenario({"x": expiry()}, e=w.old.evict(1), **actors)


@explored("format1")
def new_likes_in_a_full_hash(**options: Any) -> Scenario:
    """The new release changes and reads an item whose likers the old one has cached."""
    w = MixedWorld(**options)
    actors = {"s": w.sets((1, 2, LIKE)), "o": w.old.sets(1, UNLIKE), "f": w.flush()}
    return w.scenario(setup=w.full_hash(), d=w.page(1), **actors)


@explored("format1")
def new_likes_in_a_packed_hash(**options: Any) -> Scenario:
    """The old release has packed the item, and moves the new one's changes into its buckets."""
    w = MixedWorld(**options)
    packed = w.full_hash("#e", "1p", "#full", "packed 1", "#buckets", 1, "#room", 9, "#0", " 1 ")
    actors = {"s": w.sets((1, 1, UNLIKE)), "o": w.old.sets(2, LIKE), "f": w.flush()}

    def final(view: View) -> str | None:
        kept = view.value(w.old.hash, {}).get("#e") == "1p"
        return None if kept else "the new release has dropped a packed hash"

    scenario = w.scenario(setup=packed, e=w.old.evict(1), **actors)
    scenario.final = final
    return scenario


@explored("format1")
def old_release_invalidates(**options: Any) -> Scenario:
    """The old release invalidates the item during the new one's loads."""
    w = MixedWorld(**options)
    return w.scenario(o=w.old.outside(9), e=w.lookup(9), b=w.load(), d=w.page(9))


@explored("format1")
def new_release_invalidates(**options: Any) -> Scenario:
    """The new release invalidates and deletes the item during the old one's load."""
    w = MixedWorld(**options)
    return w.scenario(o=w.old.sets(2, LIKE), w=w.outside(9), k=w.forget())


@explored(deep="format1")
def dead_letter_between_releases(**options: Any) -> Scenario:
    """Either flusher dead-letters a like of the old release."""
    w = MixedWorld(model=RejectsUser3, **options)
    actors = {"o": w.old.sets(3, LIKE), "f": w.flush(), "g": w.old.flush()}
    return w.scenario(setup=w.full_hash(), d=w.page(3), **actors)


def _stays_in_format_1(w: MixedWorld, scenario: Scenario) -> Scenario:
    def check(view: View) -> str | None:
        if view.value(w.keys.epoch_record, {}).get("v", "1") != "1":
            return "the journal has changed its format by itself"
        return (
            "format 1 has a log or a head"
            if {w.keys.log("1"), w.keys.head("1")} & {*view.keys}
            else None
        )

    return with_invariant(scenario, check)


@explored(deep="format1")
def both_releases_and_data_loss(**options: Any) -> Scenario:
    """Whichever release opens the shard after FLUSHALL, it stays in format 1."""
    w = MixedWorld(rounds=5, **options)
    actors = {"o": w.old.sets(1, UNLIKE), "s": w.sets((1, 2, LIKE)), "b": w.load()}
    return _stays_in_format_1(w, w.scenario({"x": flush_all()}, setup=w.full_hash(), **actors))


@explored(deep="format1")
def both_releases_and_failover(**options: Any) -> Scenario:
    """The server fails over between a like of the old release and its flush by the new one."""
    w = MixedWorld(rounds=5, **options)
    actors = {"o": w.old.sets(1, UNLIKE), "f": w.flush()}
    return _stays_in_format_1(w, w.scenario({"x": failover()}, setup=w.full_hash(), **actors))


@explored("format1")
def switch_and_old_like(**options: Any) -> Scenario:
    """A process of the old release is still running. Its like is either saved or refused."""
    w = MixedWorld(rounds=5, **options)
    actors = {"u": w.switch("2", then=w.starts_reading()), "o": w.old.sets(1, UNLIKE)}

    def final(view: View) -> str | None:
        if view.results["u"] is not None:
            return None
        if view.value(w.keys.epoch_record)["v"] != "2":
            return "the old release has opened the shard again"
        return "the old release can still read its hash" if w.old.hash in view.keys else None

    scenario = w.scenario(setup=w.full_hash(), **actors)
    scenario.final = final
    return scenario


@explored("format1")
def switch_and_old_start(**options: Any) -> Scenario:
    """A process of the old release starts during the switch, and competes for the next epoch."""
    return switch_and_old_like(old_is_running=False, **options)


@explored(deep="warm cold")
def old_start_after_data_loss(**options: Any) -> Scenario:
    """Without an epoch record, the old release can open a journal of format 2 in format 1."""
    w = MixedWorld(rounds=5, **options)
    actors = {"o": w.old.sets(1, UNLIKE), "s": w.sets((1, 2, LIKE)), "b": w.load()}
    return w.scenario({"x": flush_all()}, **actors)


@explored("format1")
def switch_and_old_flush(**options: Any) -> Scenario:
    """A flusher of the old release pauses across the switch."""
    w = MixedWorld(rounds=5, **options)
    actors = {"u": w.switch("2", then=w.sets((1, 1, LIKE))), "o": w.old.sets(1, UNLIKE)}
    return w.scenario(setup=w.full_hash(), g=w.old.flush(), **actors)


@explored(deep="format1")
def switch_and_read(**options: Any) -> Scenario:
    """A reader still uses format 1 while a like already uses format 2."""
    w = MixedWorld(rounds=5, **options)
    return w.scenario(setup=w.full_hash(), u=w.switch("2"), s=w.sets((1, 1, UNLIKE)), d=w.page(1))


@explored("warm", deep="counted split")
def undo_and_read(**options: Any) -> Scenario:
    """A reader still uses format 2 while a like already uses format 1."""
    w = MixedWorld(rounds=5, **options)
    return w.scenario(u=w.switch("1"), s=w.sets((1, 1, UNLIKE)), d=w.page(1))


@explored("warm", deep="cold large")
def undo_and_load(**options: Any) -> Scenario:
    """A load of format 2 goes on while a like already uses format 1, which has no log."""
    w = MixedWorld(rounds=5, **options)
    scenario = w.scenario(u=w.switch("1"), s=w.sets((1, 1, UNLIKE)), b=w.load())
    return with_invariant(scenario, w.misleads_an_idle_reader)


@explored("warm", deep="cold large")
def undo_and_rollback(**options: Any) -> Scenario:
    """The old release starts after the undo, while a load and a reader still use format 2."""
    w = MixedWorld(rounds=5, **options)
    return w.scenario(u=w.switch("1", then=w.old.sets(1, UNLIKE)), b=w.load(), d=w.page(1))


@explored(deep="warm cold")
def undo_with_pending_changes(**options: Any) -> Scenario:
    """The old release saves a change from format 2 before it loads the item."""
    w = MixedWorld(rounds=5, **options)
    rollback = w.switch("1", then=w.old.sets(2, LIKE))
    return w.scenario(u=rollback, s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored(deep="format1")
def switch_and_undo(**options: Any) -> Scenario:
    """The switch is undone at once, and a process of the old release has run throughout."""
    w = MixedWorld(rounds=6, **options)
    both = w.switch("2", then=w.switch("1"))
    return w.scenario(setup=w.full_hash(), u=both, o=w.old.sets(1, UNLIKE), s=w.sets((1, 2, LIKE)))
