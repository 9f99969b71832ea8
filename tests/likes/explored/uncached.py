"""Scenarios in which reads are answered from SQL, and likes load only their own row."""

from __future__ import annotations

from typing import Any

from fencepost.testing import Scenario, delete, expiry, failover
from likes.explored.damage import with_invariant
from likes.explored.world import IDENTITY, SCOPE, LikesWorld

LIKE, UNLIKE = True, False


def world(options: dict[str, Any]) -> LikesWorld:
    return LikesWorld(**{"likes_load_likers": False, **options})


def miss_and_last_unlike(**options: Any) -> Scenario:
    """The last like is removed and flushed during a miss, and the header may be dropped."""
    w = world(options)
    lost = delete(w.keys.header("1"))
    scenario = w.scenario({"x": lost}, s=w.sets((1, 1, UNLIKE)), d=w.page(1), f=w.flush())
    del scenario.observe["delete"]  # The journal survives, so every answer must be right.
    return scenario


def miss_of_another_user(**options: Any) -> Scenario:
    """A like caches the count, and a reader looks up a row that changes too."""
    w = world(options)
    actors = {"s": w.sets((1, 2, LIKE), (1, 1, UNLIKE)), "d": w.page(1), "f": w.flush()}
    return w.scenario({"x": expiry()}, **actors)


def miss_beside_earlier_release(**options: Any) -> Scenario:
    """A process of 0.4.0 loads the whole item for its like, and another like loads one row."""
    w = world(options)
    actors = {"o": w.status(2), "s": w.sets((1, 1, UNLIKE)), "d": w.page(1), "f": w.flush()}
    return w.scenario(**actors)


def background_load_and_likes(**options: Any) -> Scenario:
    """A background load completes a header while a like and its flush change it."""
    w = world(options)
    actors = {"b": w.load(), "s": w.sets((1, 2, LIKE), (1, 1, UNLIKE)), "f": w.flush()}
    return w.scenario({"x": expiry()}, e=w.evict(2), **actors)


def background_load_and_deletion(**options: Any) -> Scenario:
    """An item is deleted during its background load and a miss."""
    w = world(options)
    return w.scenario(b=w.load(), d=w.page(1), g=w.forget(), s=w.sets((1, 2, LIKE)))


def background_load_and_failover(**options: Any) -> Scenario:
    """The server fails over during a background load, a like and a miss."""
    w = world(options)
    return w.scenario({"x": failover()}, b=w.load(), s=w.sets((1, 1, UNLIKE)), d=w.page(1))


def _never_answers_at_the_old_epoch(w: LikesWorld, setup: list[Any]) -> Scenario:
    scenario = w.scenario(setup=setup, d=w.page(1))
    opened = type(w.truth)(False)

    def on_look(*_: Any) -> None:
        opened.state = True

    def on_end(*_: Any) -> None:
        if not opened.state:
            w.truth.state = w.truth.state._replace(violation="answered without opening the shard")

    return with_invariant(scenario, lambda _: None, opened, look=on_look, end=on_end)


def miss_after_the_record_moved_on(**options: Any) -> Scenario:
    """The journal has a later epoch than the reader's database, as after it was adopted by another."""
    w = world(options)
    return _never_answers_at_the_old_epoch(
        w, [("HSET", w.keys.epoch_record, "e", 2, "id", IDENTITY)]
    )


def miss_after_sql_moved_on(**options: Any) -> Scenario:
    """SQL has a later epoch than the reader's server, as after a failover that the reader missed."""
    w = world(options)
    shard = w.store.state.shard(SCOPE)._replace(epoch=2)
    w.store.state = w.store.state._replace(shards=((SCOPE, shard),))
    return _never_answers_at_the_old_epoch(w, [])


SCENARIOS = (
    miss_and_last_unlike,
    miss_of_another_user,
    miss_beside_earlier_release,
    background_load_and_likes,
    background_load_and_deletion,
    background_load_and_failover,
    miss_after_the_record_moved_on,
    miss_after_sql_moved_on,
)
