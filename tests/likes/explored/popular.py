"""Scenarios in which an item's likers are loaded in the background, in several pieces."""

from __future__ import annotations

from typing import Any

from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.shard import LoadRequest, Shards
from fencepost.likes.scripts import Filled
from fencepost.testing import Faults, Scenario, SimPort, View, delete, expiry, failover
from likes.explored import cached
from likes.explored.world import (
    LIKE,
    UNLIKE,
    LikesWorld,
    RejectsUser3,
    Scanning,
    explored,
    with_invariant,
)


def world(options: dict[str, Any], **defaults: Any) -> LikesWorld:
    """Return a world whose item has a liker in each of two buckets."""
    return LikesWorld(**{"items": {1: (1, 4)}, **defaults, **options})


@explored("counted large", deep="cold warm split")
def load_and_unlike(**options: Any) -> Scenario:
    """An unlike in the second bucket is applied and flushed during the load."""
    w = world(options)
    return w.scenario(b=w.load(), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored(deep="warm cold large split")
def load_and_likes(**options: Any) -> Scenario:
    """A like in the first bucket is applied, repeated, removed and flushed during the load."""
    w = world(options)
    return w.scenario(b=w.load(), s=w.sets((1, 5, LIKE), (1, 5, LIKE), (1, 5, UNLIKE)), f=w.flush())


@explored("warm", deep="counted large split")
def load_and_merged_call(**options: Any) -> Scenario:
    """One call changes both buckets during the load."""
    w = world(options)
    return w.scenario(b=w.load(), t=w.merged((4, UNLIKE), (2, LIKE), (2, LIKE)), f=w.flush())


@explored("warm", deep="large cold split")
def load_and_expiry(**options: Any) -> Scenario:
    """The head, a bucket, the log or the tokens expire at any time."""
    w = world(options)
    return w.scenario({"x": expiry()}, b=w.load(), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored(deep="warm large split")
def load_and_two_expiries(**options: Any) -> Scenario:
    """Two keys expire while a like loads the count again."""
    w = world(options)
    return w.scenario({"x": expiry(2)}, b=w.load(), s=w.sets((1, 5, LIKE), (1, 1, UNLIKE)))


@explored(deep="warm cold large split")
def load_taken_over(**options: Any) -> Scenario:
    """A second load replaces the log of the first."""
    w = world(options)
    return w.scenario(b=w.load(), c=w.load(take_over=True), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored("warm", deep="cold large")
def load_after_the_log_expired(**options: Any) -> Scenario:
    """A second load starts once the log of the first has expired or was released."""
    w = world(options)
    lost = expiry(1, lambda key: key == w.keys.log("1"))
    return w.scenario({"x": lost}, b=w.load(), c=w.load(), s=w.sets((1, 1, UNLIKE)))


@explored(deep="warm split large")
def sweep_renews_an_item(**options: Any) -> Scenario:
    """The sweep's steps for a large item meet an unlike, its flush and a page."""
    w = world(options)

    async def sweep(io: SimPort) -> None:
        await lifecycle.invalidate(io, w.shard, "1")
        await load_many(io, [LoadRequest(w.own(), w.known, "1", None)], wait=False)
        await w.load(take_over=True)(io)

    return w.scenario(b=sweep, s=w.sets((1, 1, UNLIKE)), f=w.flush(), d=w.page(1))


@explored("counted")
def loads_compete(**options: Any) -> Scenario:
    """Of two undisturbed loads, one stores every bucket, and no log remains."""
    w = world(options)

    def final(view: View) -> str | None:
        generation = view.value(w.keys.head("1")).split()[3]
        stored = [words[0] for words in cached.buckets(view, w.keys).values()]
        done = stored == [generation] * 2 and w.keys.log("1") not in view.keys
        return None if done else f"the loads ended with {[*view.keys]}"

    def stored(name: str, call: Any, reply: Any) -> None:
        if not isinstance(reply, Filled):
            w.fail("a load that had started was refused")

    scenario = with_invariant(w.scenario(b=w.load(), c=w.load()), store=stored)
    scenario.final = final
    return scenario


@explored("cold", deep="large")
def load_over_old_buckets(**options: Any) -> Scenario:
    """The buckets of an earlier load have outlived their head, and hold other likers."""
    w = world(options)
    setup = cached.commands(w.keys, "1", w.epoch, (2, 5), 2)[1:]
    return w.scenario(setup=setup, b=w.load(), s=w.sets((1, 2, LIKE)), d=w.page(1))


@explored(deep="cold")
def audit_over_old_buckets(**options: Any) -> Scenario:
    """An audit must not compare a bucket of an earlier load."""
    w = world(options)
    setup = cached.commands(w.keys, "1", w.epoch, (2, 5), 2)[1:]
    return w.scenario(setup=setup, b=w.load(), s=w.sets((1, 3, LIKE), (1, 1, LIKE)), a=w.audits())


@explored("warm", deep="split")
def load_and_audit(**options: Any) -> Scenario:
    """An audit reads the buckets in pieces while they change and their mask grows."""
    w = world(options)
    return w.scenario(b=w.load(), s=w.sets((1, 1, LIKE)), a=w.audits())


@explored("warm", deep="cold large split")
def load_and_read(**options: Any) -> Scenario:
    """A reader meets the old mask, the new one, and a bucket that is not stored yet."""
    w = world(options)
    return w.scenario(b=w.load(), s=w.sets((1, 1, UNLIKE)), d=w.page(1), f=w.flush())


@explored("counted", deep="cold large split")
def load_and_deletion(**options: Any) -> Scenario:
    """The item is deleted during the load."""
    w = world(options)
    return w.scenario(b=w.load(), s=w.sets((1, 2, LIKE)), k=w.forget())


@explored("counted large", deep="cold split")
def load_and_direct_write(**options: Any) -> Scenario:
    """A row is inserted directly, and the item is invalidated and counted again during the load."""
    w = world(options)
    return w.scenario(b=w.load(), o=w.outside(0), d=w.lookup(2))


@explored("cold", deep="large split")
def load_and_invalidation_of_all(**options: Any) -> Scenario:
    """A row is inserted directly, and all items are invalidated during both kinds of load."""
    w = world(options)

    async def writes(io: SimPort) -> None:
        await io.call(w.insert, 0)
        await lifecycle.invalidate_all(Scanning(io, w.shard), Shards([w.shard]))
        await io.call(w.on_invalidate)

    return w.scenario(b=w.load(), o=writes, d=w.lookup(0))


@explored("warm", deep="cold large")
def load_and_dead_letter(**options: Any) -> Scenario:
    """SQL rejects a like that the load has read from the journal or from the log."""
    w = world(options, model=RejectsUser3)
    return w.scenario(b=w.load(), s=w.sets((1, 3, LIKE)), f=w.flush())


@explored(deep="warm large")
def load_and_dead_flusher(**options: Any) -> Scenario:
    """A flusher may die after a dead letter. A second flusher and a like go on."""
    w = world(options, model=RejectsUser3)
    actors = {"b": w.load(), "s": w.sets((1, 3, LIKE), (1, 2, LIKE)), "f": w.flush()}
    return w.scenario(crashes=("f",), g=w.flush(), **actors)


@explored(deep="warm cold large")
def load_and_failover(**options: Any) -> Scenario:
    """A lagging replica becomes the primary during the load."""
    w = world(options)
    return w.scenario({"x": failover()}, b=w.load(), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored("cold", deep="large")
def load_and_hidden_failover(**options: Any) -> Scenario:
    """A proxy hides a failover that loses some pieces, and old buckets hold other likers."""
    w = world(options)
    setup = cached.commands(w.keys, "1", w.epoch, (2, 5), 2)[1:]

    def check(view: View) -> str | None:
        """The rows never change, so the cache must be right even before the failover is noticed."""
        return cached.contradiction(view, w.keys, "1", str(w.epoch), {1, 4})

    scenario = w.scenario({"x": failover(hidden=True)}, setup=setup, b=w.load(), c=w.load(True))
    return with_invariant(scenario, check)


@explored("warm", deep="large")
def load_and_new_epoch(**options: Any) -> Scenario:
    """The epoch record is lost during the load, and likes go on in the next epoch."""
    w = world(options, rounds=5)
    scenario = w.scenario({"x": delete(w.keys.epoch_record)}, b=w.load(), s=w.sets((1, 1, UNLIKE)))
    return with_invariant(scenario, w.misleads_an_idle_reader)


@explored("warm", deep="cold large")
def load_and_lost_replies(**options: Any) -> Scenario:
    """A step of the load fails, loses its reply or is resent."""
    w = world(options)
    steps = frozenset(("watch", "hscan", "snapshot", "scan_likers", "lrange", "store"))
    actors = {"b": w.load(), "s": w.sets((1, 4, UNLIKE)), "f": w.flush()}
    return w.scenario(faults=Faults(times=1, on=steps), **actors)


@explored(deep="warm cold")
def load_of_two_items(**options: Any) -> Scenario:
    """Two items with different numbers of buckets share a load."""
    w = world(options, items={1: (1, 4), 2: (1,)})
    return w.scenario(b=w.load(), s=w.sets((2, 1, UNLIKE), (1, 1, UNLIKE)), f=w.flush())


@explored("cold")
def bucket_outgrows_its_room(**options: Any) -> Scenario:
    """There is room for one more id. A bucket that is dropped must not answer again."""
    w = world(options)
    setup = cached.commands(w.keys, "1", w.epoch, (1, 4), 1, room=2)

    def check(view: View) -> str | None:
        ids = view.value(w.keys.bucket("1", 0), "g").split()[1:]
        return f"the bucket has outgrown its room: {ids}" if len(ids) > 3 else None

    actors = {"s": w.sets((1, 2, LIKE), (1, 3, LIKE), (1, 1, UNLIKE)), "d": w.page(3)}
    return with_invariant(w.scenario(setup=setup, f=w.flush(), **actors), check)


@explored("cold")
def unlike_removes_the_id(**options: Any) -> Scenario:
    """No bucket keeps a user's id after an unlike, even if it is from an earlier epoch."""
    w = world(options)
    setup = cached.commands(w.keys, "1", w.epoch - 1, (1, 4), 4)

    def check(view: View) -> str | None:
        kept = any("1" in words for words in cached.buckets(view, w.keys).values())
        return "a bucket keeps the id" if kept and (1, 1) not in w.truth.state.likes else None

    scenario = w.scenario(setup=setup, b=w.load(), s=w.sets((1, 1, UNLIKE)))
    return with_invariant(scenario, check)


@explored("split")
def deletion_removes_the_ids(**options: Any) -> Scenario:
    """No bucket remains after an item is deleted during its load."""
    w = world(options)
    scenario = w.scenario(b=w.load(), k=w.forget())
    scenario.final = lambda view: f"keys remain: {[*view.keys]}" if len(view.keys) > 1 else None
    return scenario
