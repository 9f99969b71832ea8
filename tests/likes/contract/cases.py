"""What each public operation of a like cache does. ``tables.py`` has the rows that a case starts with.

The order of a user's pending likes is approximate, so a case gives a user one new like per flush.
A miss may flush, so a case that needs its changes to stay pending starts with ``check.preload()``.
"""

from datetime import datetime

import pytest

from fencepost import Refused, Unavailable, UnknownItem
from likes.contract.checker import PAGE, Checker, expect
from likes.contract.contract import Contract
from likes.contract.tables import ANN, BOB, CY, DEE, ITEMS, NO_ITEM, TABLES, USERS, Row

LIKES = Contract(Checker, TABLES)


def click(check, **options):
    """Like and unlike where there is a like, another kind of row, and no row."""
    check.do("like", 1, DEE, **options)  # It converts a downvote, or restores a deleted like.
    check.do("like", 4, ANN, **options)  # So does this, and her rows of other items stay.
    check.do("like", 1, BOB, **options)  # The like exists, and keeps its time.
    check.do("unlike", 2, ANN, **options)  # This is the item's last like.
    check.do("unlike", 2, BOB, **options)  # A downvote stays.
    check.do("unlike", 3, DEE, **options)
    check.do("set", 1, ANN, liked=False, **options)
    check.do("set", 4, CY, liked=True, **options)
    check.do("like", 4, BOB, **options)
    check.do("like", 4, BOB, **options)


@LIKES.case(
    "status", "status_many", "attach", "likers", "likers_many", "liked_by", "count_liked_by"
)
def reads(check):
    for user in (ANN, BOB, None):
        check.every_path(user)
    for cache, situation in ((check.cache, "with Redis"), (check.offline, "in an outage")):
        check.statuses(cache, situation)
        check.lists(cache, situation)
        check.compare(cache, situation, "status", 2, ANN)
        check.compare(cache, situation, "status", 4)
        check.compare(cache, situation, "status_many", [], ANN)
        expect("a page from an iterator", [*cache.status_many(iter(ITEMS))], [*ITEMS])
        posts = cache.attach(map(check.site.post, PAGE), BOB)
        statuses = [check.model.status(item, BOB) for item in PAGE]
        expect(f"attach() {situation}", [post.like_status for post in posts], statuses)
        with pytest.raises(UnknownItem):
            cache.status(NO_ITEM, ANN)


@LIKES.case("like", "unlike", "set", "backlog", "drain")
def clicks_on_cached_items(check):
    check.preload()
    click(check)
    for user in (BOB, ANN):  # The remaining clicks cancel out, so their rows stay as they are.
        check.do("unlike", 3, user)
        check.do("likers_many", [3], 1)
        check.do("like", 3, user)
    check.do("like", 3, CY)
    check.do("unlike", 3, CY)
    backlog = check.cache.backlog()
    expect("backlog()", (backlog.items, backlog.changes), (4, len(check.model.pending)))
    check.tables()
    check.reads("with pending changes")
    expect("audit() with pending changes", check.cache.audit().differences, ())
    check.saved()
    expect("backlog()", check.cache.backlog().items, 0)
    check.lists(check.cache, "after the flush")


@LIKES.case("like", "unlike", "set", "invalidate", "flusher")
def clicks_on_uncached_items(check):
    click(check)
    check.statuses(check.cache, "with pending changes")
    check.do("unlike", 3, BOB)
    for item in ITEMS:
        check.cache.invalidate(item)
    check.statuses(check.cache, "on a miss with pending changes")
    with check.cache.flusher(drain=60):
        check.do("like", 2, CY)
    check.model.drain()
    check.tables()


@LIKES.case("like", "unlike", "set")
def committed_and_failed_clicks(check):
    check.cache.preload([1, 3])
    click(check, durability="committed")
    check.tables()
    check.preload()
    for liked, user in ((True, DEE), (False, ANN)):  # One of a flush's two changes has no effect.
        check.do("set", 3, user, liked=liked)
        check.do("like", 3, CY)
        check.do("unlike", 3, CY)
        check.saved()
    for liked in (True, False):  # These batches span items, and the other likers stay.
        for item in ITEMS:
            check.do("set", item, CY, liked=liked)
        check.saved()
    with pytest.raises(UnknownItem):
        check.cache.like(NO_ITEM, ANN)
    with pytest.raises(Refused):
        check.cache.like(1, "")
    with pytest.raises(Unavailable):
        check.offline.like(2, DEE)


@LIKES.case("delete_item", "forget_user")
def forgetting(check):
    check.preload()
    check.do("like", 1, DEE)
    check.do("like", 3, CY)
    check.do("like", 4, BOB)
    check.do("delete_item", 1)
    expect("backlog()", check.cache.backlog().items, 2)
    with pytest.raises(UnknownItem):
        check.cache.like(1, ANN)
    check.do("forget_user", BOB)  # He has a saved like, a pending one, and a row of another kind.
    check.do("forget_user", BOB)
    check.saved()
    check.lists(check.cache, "after forgetting")


@LIKES.case()
def deletions_through_the_orm(check):
    check.preload()
    check.do("like", 3, DEE)
    check.do("like", 4, BOB)
    check.do("like", 4, CY)
    check.site.delete(items=[4], users=[CY], commit=False)
    check.statuses(check.cache, "after a rollback")
    check.site.delete(items=[3])
    check.model.delete_item(3)
    users = [ANN, BOB, DEE]  # Two of them like item 1, and one has a row of another kind.
    check.site.delete(users=users)
    for user in users:
        check.model.delete_user(user)


@LIKES.case("dead_letters", "replay_dead_letters", "discard_dead_letters")
def rejected_likes(check):
    cache = check.cache
    rejected = [(1, 7), (1, 8), (2, 7), (2, 8)]  # These users do not exist yet.
    check.preload()
    for item, user in [*rejected, (1, DEE)]:
        check.do("like", item, user)
    check.saved()
    check.statuses(cache, "after a rejection")
    letters = cache.dead_letters()
    expect("dead_letters()", sorted((each.item, each.user) for each in letters), rejected)
    expect("a replay that fails again", cache.replay_dead_letters(), 0)
    expect("discard_dead_letters()", cache.discard_dead_letters(2, 8), 1)

    check.database.run(check.database["user"].insert().values([(7,), (8,)]))
    check.model.users += [7, 8]
    check.do("unlike", 2, 7, durability="committed")  # A replay must not override this.
    expect("replay_dead_letters(user=8)", cache.replay_dead_letters(user=8), 1)
    expect("replay_dead_letters()", cache.replay_dead_letters(), 1)
    check.model.like(1, 8)
    check.model.like(1, 7)


@LIKES.case("invalidate", "invalidate_all", "audit", "repair")
def writes_by_other_code(check):
    def insert_like(item, user):
        row = Row(item, user, check.table.like)
        check.database.insert(check.table, [row], since=datetime(2021, 1, user))
        check.model.rows.append(row)

    def recount():
        for item, count in check.model.item_rows():
            check.database.set_count(item, count)

    check.preload()
    insert_like(2, DEE)
    for operation in ("audit", "repair"):
        report = getattr(check.cache, operation)()
        wrong = {difference.item for difference in report.differences}
        expect(f"{operation}()", (report.items, wrong), (len(ITEMS), {2}))
    check.tables()
    check.do("status", 2, DEE)

    insert_like(3, DEE)
    recount()
    check.cache.invalidate(3)
    check.do("status", 3, DEE)

    check.do("unlike", 1, ANN)
    insert_like(4, DEE)
    recount()
    check.cache.invalidate_all()
    check.statuses(check.cache, "after invalidate_all()")

    check.saved()
    check.database.set_count(4, 0)  # A user's own like counts, even if the column has drifted.
    check.every_path(DEE)
    check.cache.repair()


@LIKES.case("check", "preload", "usage", "stats", "discard_journal", "adopt_database")
def administration(check):
    cache = check.cache
    cache.check()
    check.offline.check(on_down="log")
    with pytest.raises(Unavailable):
        check.offline.check()
    expect("preload()", cache.preload(), len(ITEMS))
    usage = cache.usage()
    expect("usage()", (usage.items, usage.sweep), (len(ITEMS), "complete"))

    for user in USERS:
        check.do("like", 1, user)
    stats = cache.stats()
    expect("stats()", (stats["sets"], stats["changes"]), (4, 1))
    check.do("discard_journal")
    check.do("status", 1, DEE)

    check.do("like", 2, BOB)  # The next call must keep this pending like.
    cache.adopt_database()
    check.do("unlike", 1, BOB)
    check.do("status_many", PAGE, BOB)
