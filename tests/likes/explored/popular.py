"""Scenarios in which a popular item is loaded in pieces, or has been packed already."""

from __future__ import annotations

from typing import Any

from fencepost.testing import Faults, Scenario, expiry, failover
from likes.explored.damage import with_invariant
from likes.explored.world import LikesWorld, unpacked

LIKE, UNLIKE = True, False
COUNT_ONLY = ("#e", 1, "#n", 2)
BOTH_STATES = (*COUNT_ONLY, "u1", 1, "u3", 0)
PACKED = ("#e", "1p", "#n", 2, "#full", "packed 1", "#buckets", 1, "#room", 9, "#0", " 1 2 ")


def world(options: dict[str, Any], fields: tuple[Any, ...]) -> tuple[LikesWorld, list[Any]]:
    """Return a world whose item has the likers 1 and 2, and the commands that cache its header."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    header = w.keys.header("1")
    return w, [("HSET", header, "#born", 10**15, *fields), ("PEXPIRE", header, 3_600_000)]


def packing_and_unlike(**options: Any) -> Scenario:
    """An unlike is applied, flushed and evicted during the load."""
    w, setup = world(options, BOTH_STATES)
    return w.scenario(setup=setup, p=w.pack(), s=w.sets((1, 1, UNLIKE)), f=w.flush(), e=w.evict(1))


def packing_and_like(**options: Any) -> Scenario:
    """A like is applied, flushed and evicted during the load."""
    w, setup = world(options, BOTH_STATES)
    return w.scenario(setup=setup, p=w.pack(), s=w.sets((1, 3, LIKE)), f=w.flush(), e=w.evict(3))


def packing_and_lookups(**options: Any) -> Scenario:
    """Users are looked up during the load, and the header may expire."""
    w, setup = world(options, COUNT_ONLY)
    actors = {"p": w.pack(), "s": w.sets((1, 1, UNLIKE)), "d": w.page(2), "f": w.flush()}
    return w.scenario({"x": expiry()}, setup=setup, **actors)


def packing_twice(**options: Any) -> Scenario:
    """Two processes load the item at once."""
    w, setup = world(options, BOTH_STATES)
    actors = {"p": w.pack(), "q": w.pack(), "s": w.sets((1, 1, UNLIKE)), "f": w.flush()}
    return w.scenario(setup=setup, e=w.evict(1), **actors)


def packing_over_old_buckets(**options: Any) -> Scenario:
    """The header has outdated buckets, and a proxy hides a failover that loses some pieces."""
    stale = ("#e", "1p", "#n", 2, "#buckets", 2, "#room", 0, "#0", " 3 ", "#1", " 3 ")
    w, setup = world(options, stale)
    scenario = w.scenario({"x": failover(hidden=True)}, setup=setup, p=w.pack(), d=w.page(1))

    def check(view: Any) -> str | None:
        """The rows never change, so the header must be right even before the failover is noticed."""
        header = view.value(w.keys.header("1"), {})
        wrong = header.get("#e") == "1p" and unpacked(header).get("u3") == "1"
        return "an outdated bucket is in use" if wrong else None

    return with_invariant(scenario, check)


def packing_an_older_header(**options: Any) -> Scenario:
    """The header is from an earlier epoch."""
    w, setup = world(options, ("#e", 0, "#n", 5, "u1", 0))
    return w.scenario(setup=setup, p=w.pack(), d=w.page(1))


def packing_and_deletion(**options: Any) -> Scenario:
    """The item is deleted during the load."""
    w, setup = world(options, BOTH_STATES)
    scenario = w.scenario(setup=setup, p=w.pack(), s=w.sets((1, 3, LIKE)), k=w.forget())

    def final(view: Any) -> str | None:
        header = view.value(w.keys.header("1"), {})
        return None if header == {"#gone": "2", "#e": "1"} else f"not a tombstone: {header}"

    scenario.final = final
    return scenario


def packing_and_direct_write(**options: Any) -> Scenario:
    """A row is inserted directly, and the item is invalidated and read again during the load."""
    w, setup = world(options, COUNT_ONLY)
    return w.scenario(setup=setup, p=w.pack(), o=w.outside(0), d=w.status(1))


def packing_and_failover(**options: Any) -> Scenario:
    """A lagging replica becomes the primary during the load."""
    w, setup = world(options, BOTH_STATES)
    actors = {"p": w.pack(), "s": w.sets((1, 1, UNLIKE)), "f": w.flush()}
    return w.scenario({"x": failover()}, setup=setup, **actors)


def packing_and_lost_replies(**options: Any) -> Scenario:
    """A step of the load fails, loses its reply or is resent."""
    w, setup = world(options, BOTH_STATES)
    faults = Faults(times=1, on=frozenset(("pack_begin", "pack", "scan_likers")))
    actors = {"p": w.pack(), "s": w.sets((1, 1, UNLIKE)), "f": w.flush(), "e": w.evict(1)}
    return w.scenario(setup=setup, faults=faults, **actors)


def packed_and_changed(**options: Any) -> Scenario:
    """Single and merged changes to a packed item are flushed and moved into its buckets."""
    w, setup = world(options, PACKED)
    merged = w.merged((3, LIKE), (2, LIKE), load_first=False)
    actors = {"s": w.sets((1, 1, UNLIKE)), "t": merged, "d": w.page(1), "f": w.flush()}
    return w.scenario(setup=setup, e=w.evict(1), g=w.evict(3), **actors)


def packed_and_audited(**options: Any) -> Scenario:
    """An audit reads a packed item in pieces while it changes."""
    w, setup = world(options, PACKED)
    changes = w.sets((1, 1, UNLIKE), (1, 1, LIKE))
    return w.scenario(setup=setup, a=w.audits(), s=changes, f=w.flush(), e=w.evict(1))


def batched_lookup(**options: Any) -> Scenario:
    """Two users share a lookup while one of them is changed, flushed and evicted."""
    w, setup = world(options, BOTH_STATES)
    actors = {"d": w.load_batch((1, 2), (1, 1)), "s": w.sets((1, 1, UNLIKE)), "f": w.flush()}
    return w.scenario(setup=setup, e=w.evict(1), **actors)


SCENARIOS = (
    packing_and_unlike,
    packing_and_like,
    packing_and_lookups,
    packing_twice,
    packing_over_old_buckets,
    packing_an_older_header,
    packing_and_deletion,
    packing_and_direct_write,
    packing_and_failover,
    packing_and_lost_replies,
    packed_and_changed,
    packed_and_audited,
    batched_lookup,
)
