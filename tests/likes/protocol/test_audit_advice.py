"""Each difference of an audit names a call, and that call removes the difference."""

import re

import pytest

from fencepost.likes.base import engine_of
from likes.reactions.conftest import make_site
from likes.reactions.site import OPTIONS

__all__ = ["make_site"]


class Forum:
    """Post 1 is cached, and users 1 and 2 have liked or upvoted it."""

    def __init__(self, site, votes):
        self.sql = site.sql
        self.client = site.client()
        self.votes = votes
        if votes:
            store = site.store(kinds=[1, -1], **site.vote_columns)
            self.cache = self.client.reactions("posts", store=store, **OPTIONS)
        else:
            store = site.store(kind=None, kinds=())
            self.cache = self.client.likes("posts", store=store, **OPTIONS)
        self.keys = engine_of(self.cache).shards.home.keys
        self.click(1)
        self.click(2)
        assert self.cache.drain(60) == 0
        assert self.cache.preload([1]) == 1

    def click(self, user, on=True):
        if self.votes:
            (self.cache.react if on else self.cache.unreact)(1, user, 1)
        else:
            self.cache.set(1, user, liked=on)

    def advice(self):
        """Return the kind of each difference, with the call that it names."""
        return {
            (each.kind, *re.findall(r"call (\w+)\((?:erase=True)?\)", each.explanation))
            for each in self.cache.audit().differences
        }


def drifted_count(forum):
    forum.sql("UPDATE posts SET total = 7 WHERE id = 1")
    forum.cache.invalidate(1)
    forum.cache.preload([1])
    forum.sql("DELETE FROM reactions WHERE who = 2")
    count = [] if forum.votes else [("count", "repair")]  # The column of upvotes still says 2.
    return {("rows", "repair"), *count, ("heart", "invalidate")}


def changed_rows(forum):
    forum.sql("DELETE FROM reactions WHERE who = 2")
    forum.sql("UPDATE posts SET total = 1, ups = 1, score = 1 WHERE id = 1")
    return {("count", "invalidate"), ("heart", "invalidate")}


def deleted_item(forum):
    forum.click(3)
    forum.sql("DELETE FROM posts WHERE id = 1")
    return {("orphan", "drain"), ("count", "repair")}


def lost_journal(forum):
    forum.click(3)
    forum.client.command("DEL", forum.keys.journal("1"))
    return {("count", "repair"), ("heart", "repair")}


def older_journal(forum):
    journal = forum.keys.journal("1")
    forum.click(3)
    older = forum.client.command("DUMP", journal)
    forum.click(3, on=False)
    forum.cache.drain(60)
    forum.client.command("RESTORE", journal, 0, older)
    return {("superseded", "drain"), ("stranded",)}  # The audit itself schedules the changes.


@pytest.mark.parametrize("votes", [False, True], ids=["likes", "votes"])
@pytest.mark.parametrize(
    ("damage", "cure"),
    [
        (drifted_count, "repair"),
        (drifted_count, "invalidate"),
        (changed_rows, "invalidate"),
        (deleted_item, "drain"),
        (deleted_item, "repair"),
        (lost_journal, "repair"),
        (older_journal, "drain"),
    ],
)
def test_advice_removes_the_differences_that_give_it(make_site, votes, damage, cure):
    forum = Forum(make_site(), votes)
    advice = damage(forum)
    assert forum.advice() == advice
    if cure == "repair":
        differences = forum.cache.audit().differences
        erase = any("call repair(erase=True)" in each.explanation for each in differences)
        assert erase == (damage is drifted_count)
        forum.cache.repair(erase=erase)
    else:
        getattr(forum.cache, cure)({"invalidate": 1, "drain": 60}[cure])
    forum.cache.preload([1])
    left = forum.advice()
    assert left <= {each for each in advice if each[1:] not in ((cure,), ())}
    if (damage, cure) == (drifted_count, "invalidate"):  # The negative control.
        assert left == {each for each in advice if "repair" in each}


@pytest.mark.parametrize("restore", [changed_rows, deleted_item])
def test_restored_database_is_among_the_causes(make_site, restore):
    forum = Forum(make_site(), votes=False)
    restore(forum)
    differences = forum.cache.audit().differences
    assert {"the database was restored" in each.explanation for each in differences} == {True}
