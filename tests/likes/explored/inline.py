"""Scenarios with an item whose likers are in its head."""

from __future__ import annotations

from typing import Any

from fencepost.testing import Scenario, View, expiry
from likes.explored import cached
from likes.explored.world import LIKE, UNLIKE, LikesWorld, explored, with_invariant


@explored("inline")
def inline_changes(**options: Any) -> Scenario:
    """A like and an unlike meet a page. The likers stay in the head."""
    w = LikesWorld(keep_warm=True, **options)
    scenario = w.scenario(s=w.sets((1, 2, LIKE), (1, 1, UNLIKE)), d=w.page(1))
    return with_invariant(
        scenario, lambda view: None if " 00 " in view.value(w.keys.head("1")) else "ids are lost"
    )


@explored("warm")
def load_moves_the_bucket_inline(**options: Any) -> Scenario:
    """No key keeps a user's id after an unlike, whichever layout the unlike meets."""
    w = LikesWorld(keep_warm=True, **options)

    def final(view: View) -> str | None:
        return "a bucket remains" if cached.buckets(view, w.keys) else None

    scenario = w.scenario(b=w.load(), s=w.sets((1, 1, UNLIKE)))
    scenario.final = final
    return scenario


@explored("inline")
def load_splits_the_inline_bucket(**options: Any) -> Scenario:
    """The likers leave the head in two pieces."""
    w = LikesWorld({1: (1, 4)}, keep_warm=True, **options)
    return w.scenario(b=w.load(), s=w.sets((1, 1, UNLIKE)), d=w.page(1))


@explored("cold")
def inline_bucket_outgrows_its_room(**options: Any) -> Scenario:
    """There is room for one more id. The head then keeps only the count."""
    w = LikesWorld(keep_warm=True, **options)
    setup = cached.inline_commands(w.keys, "1", w.epoch, (1,), room=2)

    def final(view: View) -> str | None:
        return "the head keeps ids" if "," in view.value(w.keys.head("1")) else None

    scenario = w.scenario(setup=setup, t=w.merged((2, LIKE), (3, LIKE), (1, UNLIKE)), d=w.page(3))
    scenario.final = final
    return scenario


@explored(deep="inline large")
def two_inline_loads(**options: Any) -> Scenario:
    """Each load replaces the other's head, while a user unlikes and a key expires."""
    w = LikesWorld(keep_warm=True, **options)
    return w.scenario({"x": expiry()}, o=w.load(True), b=w.load(True), s=w.sets((1, 1, UNLIKE)))
