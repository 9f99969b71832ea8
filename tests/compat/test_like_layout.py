"""Processes of release 0.8.0 share a like cache with this version, which puts likers into heads."""

import pytest

from compat.test_like_upgrade import ITEMS, SMALL, processes, site
from support.worlds.likes import add_item

__all__ = ["processes", "site"]
BUDGET = 30_000


@pytest.fixture(params=["0.8.0 sweeps", "this version sweeps"])
def pair(request, site):
    """The process that has swept the table, and one of the other release."""
    both = [site.start(name, keep_warm=True, memory=BUDGET) for name in ("0.8.0", "current")]
    is_inline = request.param == "this version sweeps"
    sweeper, other = reversed(both) if is_inline else both
    assert sweeper.preload() == len(ITEMS)
    assert bool(site.keys(f"L:0:{SMALL}")) is not is_inline
    return sweeper, other


def test_each_release_sees_the_changes_of_the_other(site, pair):
    sweeper, other = pair
    site.set(other, SMALL, "fan0", False)
    site.assert_visible(sweeper)
    for loads, invalidates in (pair, pair[::-1]):
        loads.preload()
        site.take_turns(pair, 25)
        assert loads.drain(60) == 0
        site.sql(f"DELETE FROM activities_likes WHERE activity_id = {SMALL}")
        site.sql(f"UPDATE activities SET like_count = 0 WHERE id = {SMALL}")
        site.likers[SMALL].clear()
        invalidates.invalidate(SMALL)
        site.assert_visible(loads)
    with site.traffic(*pair) as proceed:
        for process in pair * 2:
            process.preload()
            proceed(30)
    site.assert_saved(sweeper)
    site.assert_saved(other)


def test_each_release_keeps_the_counts_and_the_budget_of_the_other(site, pair):
    sweeper, other = pair
    reserved = sweeper.usage()["memory"]
    other.status_many(ITEMS, None)
    assert other.stats()["page_hit_ratio"] == 1
    other.preload()  # A sweep begins by freeing the shares of items that it takes for expired.
    assert other.usage()["memory"] == reserved

    for process, first in ((other, 100), (sweeper, 200)):
        for item in range(first, first + 100):
            add_item(site.engine, item, "ann")
        process.preload()
        usage = process.usage()
        assert usage["sweep"] == "partial"
        assert usage["memory"] <= BUDGET
        assert usage["items"] == len(site.keys("N:*"))
        assert site.keys(f"N:{first + 99}")


def test_forgotten_user_stays_forgotten_in_both_releases(site, pair):
    sweeper, other = pair
    other.forget_user("fan0")
    for process in (other, sweeper, other):
        assert process.status_many([SMALL], "fan0") == process.status_many([SMALL], "nobody")
        process.like(SMALL, "newcomer")
        assert process.drain(60) == 0
        process.preload()
