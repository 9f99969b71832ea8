"""What each public operation of a reaction cache does, for votes and for emoji.

The comments speak of votes. Where a vote is switched, an emoji is added to the user's others.
"""

from functools import partial

import pytest

from fencepost import Refused, Unavailable, UnknownItem
from likes.contract.checker import PAGE, Checker, all_pages, expect
from likes.contract.contract import Contract
from likes.contract.reaction_model import ReactionModel
from likes.contract.tables import (
    ANN,
    BOB,
    CY,
    DEE,
    ITEMS,
    NO_ITEM,
    REACTION_TABLES,
    ReactionTable,
    Row,
)


class ReactionChecker(Checker):
    model_class = ReactionModel

    def __init__(self, site):
        super().__init__(site)
        self.up = self.table.like
        self.down = self.table.other


def checker_for(site):
    """Start a site with either likes or reactions."""
    return ReactionChecker(site) if isinstance(site.table, ReactionTable) else Checker(site)


REACTIONS = Contract(ReactionChecker, REACTION_TABLES)


def click(check, **options):
    """React and unreact where the user has the same kind, another kind, and none."""
    check.do("react", 1, DEE, check.up, **options)  # This is a switch.
    check.do("react", 1, BOB, check.up, **options)  # The row exists, and stays as it is.
    check.do("unreact", 1, CY, check.down, **options)  # The upvote stays.
    check.do("unreact", 1, ANN, **options)
    check.do("react", 2, ANN, check.down, **options)  # The score becomes negative.
    check.do("unreact", 2, ANN, check.up, **options)
    check.do("react", 2, DEE, check.down, **options)
    check.do("react", 2, DEE, check.down, **options)
    check.do("react", 3, ANN, check.down, **options)  # Another user's upvote stays.
    check.do("unreact", 3, DEE, check.table.rare, **options)
    check.do("unreact", 3, CY, check.table.rare, **options)  # A kind of 0 does not mean all kinds.
    check.do("unreact", 4, ANN, check.down, **options)  # This is the item's last reaction.
    check.do("unreact", 4, BOB, **options)


@REACTIONS.case("status", "status_many", "attach")
def reads(check):
    for user in (DEE, None):
        check.every_path(user)
    for cache, situation in ((check.cache, "with Redis"), (check.offline, "in an outage")):
        cache.status(1).counts.clear()  # The dict belongs to the caller.
        check.statuses(cache, situation)
        check.compare(cache, situation, "status", 1, ANN)
        listed = [*(check.table.kinds or ())]
        expect("the order of counts", [*cache.status(3).counts][: len(listed)], listed)
        posts = cache.attach(map(check.site.post, PAGE), BOB)
        statuses = [check.model.status(item, BOB) for item in PAGE]
        expect(f"attach() {situation}", [post.reaction_status for post in posts], statuses)
        with pytest.raises(UnknownItem):
            cache.status(NO_ITEM, ANN)


@REACTIONS.case("react", "unreact", "backlog", "drain")
def clicks_on_cached_items(check):
    before = check.database.rows(check.table)
    check.preload()
    click(check)
    check.do("react", 3, BOB, check.down)  # The remaining clicks cancel out.
    check.do("unreact", 3, BOB)
    check.do("react", 3, BOB, check.up)
    backlog = check.cache.backlog()
    expect("backlog()", (backlog.items, backlog.changes), (4, len(check.model.pending)))
    check.tables()
    check.statuses(check.cache, "with pending changes")
    expect("audit() with pending changes", check.cache.audit().differences, ())
    check.saved()
    expect("backlog()", check.cache.backlog().items, 0)
    if not check.table.multiple:
        switched = check.database.rows(check.table)[1, DEE, check.up]
        expect("the id of a switched row", switched["id"], before[1, DEE, check.down]["id"])


@REACTIONS.case("react", "unreact", "invalidate", "flusher")
def clicks_on_uncached_items(check):
    click(check)
    check.statuses(check.cache, "with pending changes")
    check.do("react", 3, BOB, check.down)
    for item in ITEMS:
        check.cache.invalidate(item)
    check.statuses(check.cache, "on a miss with pending changes")
    with check.cache.flusher(drain=60):
        check.do("react", 4, CY, check.up)
    check.model.drain()
    check.tables()


@REACTIONS.case("react", "unreact")
def committed_and_failed_clicks(check):
    check.cache.preload([1, 3])
    check.do("unreact", 1, BOB, check.up, durability="committed")  # The others keep their upvotes.
    check.do("react", 1, BOB, check.up, durability="committed")
    check.do("unreact", 1, ANN, check.up)  # She keeps her other emoji.
    check.do("unreact", 1, CY, check.up)  # The second change of this flush has no effect.
    check.do("react", 1, CY, check.up)
    check.saved()
    check.do("react", 1, ANN, check.up, durability="committed")
    click(check, durability="committed")
    check.tables()
    with pytest.raises(UnknownItem):
        check.cache.react(NO_ITEM, ANN, check.up)
    for kind in (None, "", 1.0, True, 0, "x" * 1000):
        with pytest.raises(Refused):
            check.cache.react(1, BOB, kind)
    with pytest.raises(Unavailable):
        check.offline.react(1, BOB, check.down)


@REACTIONS.case("delete_item", "forget_user")
def forgetting(check):
    check.preload()
    check.do("react", 3, CY, check.up)
    check.do("react", 4, BOB, check.up)
    check.do("unreact", 2, BOB, check.up)  # His downvote remains under this pending removal.
    check.do("delete_item", 3)
    with pytest.raises(UnknownItem):
        check.cache.react(3, ANN, check.up)
    check.do("forget_user", BOB)
    check.do("forget_user", BOB)


@REACTIONS.case()
def deletions_through_the_orm(check):
    check.preload()
    check.do("react", 3, DEE, check.up)
    check.do("react", 1, BOB, check.down)
    check.do("react", 4, CY, check.down)
    check.site.delete(items=[4], users=[CY], commit=False)
    check.statuses(check.cache, "after a rollback")
    check.site.delete(items=[3])
    check.model.delete_item(3)
    check.site.delete(users=[ANN, BOB])
    check.model.delete_user(ANN)
    check.model.delete_user(BOB)


@REACTIONS.case("dead_letters", "replay_dead_letters", "discard_dead_letters")
def rejected_reactions(check):
    cache = check.cache
    rejected = [(1, 7), (2, 7), (2, 8)]  # These users do not exist yet.
    check.preload()
    for item, user in [*rejected, (2, DEE)]:
        check.do("react", item, user, check.up)
        check.do("react", item, user, check.down)
    chosen = check.model.kinds(1, 7)
    check.saved()
    check.statuses(cache, "after a rejection")
    letters = {(each.item, each.user): each.added for each in cache.dead_letters()}
    expect("dead_letters()", letters, dict.fromkeys(rejected, chosen))
    expect("a replay that fails again", cache.replay_dead_letters(), 0)
    expect("discard_dead_letters()", cache.discard_dead_letters(2, 8), 1)

    check.database.run(check.database["user"].insert().values([(7,), (8,)]))
    check.model.users += [7, 8]
    check.do("unreact", 2, 7, durability="committed")  # A replay must not override this.
    expect("replay_dead_letters()", cache.replay_dead_letters(), 1)
    for kind in chosen:
        check.model.react(1, 7, kind)


@REACTIONS.case("invalidate", "invalidate_all", "audit", "repair")
def writes_by_other_code(check):
    def switch(item, user, old, new):
        """Change a row's kind, which leaves the item's total as it is."""
        column = check.table.kind_column
        update = check.database[check.table.name].update().values({column: new})
        check.database.run(update.filter_by(post_id=item, user_id=user, **{column: old}))
        check.model.untouched.remove(Row(item, user, old))
        check.model.rows.remove(Row(item, user, old))
        check.model.rows.append(Row(item, user, new))

    def correct_columns():
        if check.table.has_count:  # The column of the former kind would still show.
            check.cache.repair(erase=True)

    check.preload()
    switch(2, ANN, check.up, check.down)
    for operation, options in ("audit", {}), ("repair", {"erase": True}):
        report = getattr(check.cache, operation)(**options)
        wrong = {difference.item for difference in report.differences}
        expect(f"{operation}()", (report.items, wrong), (len(ITEMS), {2}))
    check.tables()
    check.do("status", 2, ANN)

    switch(3, CY, check.down, check.up)
    check.cache.invalidate(3)
    correct_columns()
    check.do("status", 3, CY)

    switch(4, ANN, check.down, check.up)
    check.cache.unreact(4, ANN, check.down)  # The stale cache must not remove the new kind.
    check.cache.invalidate_all()
    correct_columns()
    check.statuses(check.cache, "after invalidate_all()")


@REACTIONS.case("check", "preload", "usage", "stats", "discard_journal", "adopt_database")
def administration(check):
    cache = check.cache
    cache.check()
    with pytest.raises(Unavailable):
        check.offline.check()
    expect("preload()", cache.preload(), len(ITEMS))
    usage = cache.usage()
    expect("usage()", (usage.items, usage.sweep), (len(ITEMS), "complete"))

    for user in (CY, DEE):
        check.do("react", 1, user, check.up)
    stats = cache.stats()
    expect("stats()", (stats["sets"], stats["changes"]), (2, 1))
    check.do("discard_journal")
    check.do("status", 1, DEE)

    check.do("react", 2, BOB, check.up)  # The next call must keep this pending switch.
    cache.adopt_database()


def compare_lists(check, cache, situation):
    model = check.model
    check.compare(cache, situation, "reactors_many", PAGE, 2)
    for kind in (check.up, check.down, check.table.rare):
        for item in (1, 2, 3):
            users = all_pages(partial(cache.reactors, item, kind))
            expect(f"reactors({item}, {kind}) {situation}", users, model.reactors(item, kind))
        for user in (ANN, BOB, DEE):
            items = all_pages(partial(cache.reacted_by, user, kind))
            expect(f"reacted_by({user}, {kind}) {situation}", items, model.reacted_by(user, kind))
            check.compare(cache, situation, "count_reacted_by", user, kind)


@REACTIONS.case("reactors", "reactors_many", "reacted_by", "count_reacted_by")
def lists(check):
    compare_lists(check, check.offline, "in an outage")
    check.preload()
    check.do("react", 1, DEE, check.up)  # A switch moves to the top of the other list.
    check.do("unreact", 1, CY, check.down)  # This leaves the list of upvotes as it is.
    check.do("unreact", 1, ANN)
    check.do("react", 2, ANN, check.down)
    check.do("react", 2, DEE, check.down)
    check.do("react", 3, BOB, check.down)
    check.do("react", 3, BOB, check.up)  # His upvote keeps its row and its position.
    check.do("unreact", 3, DEE, check.table.rare)
    compare_lists(check, check.cache, "with pending changes")
    check.saved()
    compare_lists(check, check.cache, "after the flush")
    with pytest.raises(Refused):
        check.cache.reactors(1, None)
