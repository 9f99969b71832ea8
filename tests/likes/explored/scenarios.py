"""Scenarios of likes, flushes, deletions and data loss. Each takes the options of ``LikesWorld``."""

from __future__ import annotations

from typing import Any

from fencepost.testing import (
    Faults,
    Scenario,
    delete,
    expiry,
    failover,
    flush_all,
    restart_empty,
    tick,
)
from likes.explored.world import (
    LIKE,
    UNLIKE,
    Grouping,
    LikesWorld,
    RejectsUser3,
    explored,
    with_invariant,
)


@explored(deep="cold split")
def same_user(**options: Any) -> Scenario:
    """Two devices of one user."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()},
        a=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        b=w.sets((1, 1, UNLIKE)),
        f=w.flush(),
    )


@explored(deep="cold split")
def two_users(**options: Any) -> Scenario:
    """Two users unlike an item, and one of them may be cached."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(
        {"x": expiry()}, a=w.sets((1, 1, UNLIKE)), b=w.sets((1, 2, UNLIKE)), f=w.flush()
    )


@explored(deep="cold warm large")
def last_unlike(**options: Any) -> Scenario:
    """The last like is removed during a read, flushes and expiries."""
    w = LikesWorld(**options)
    return w.scenario({"x": expiry()}, s=w.sets((1, 1, UNLIKE)), d=w.status(1), f=w.flush(2))


@explored(deep="cold warm")
def back_and_forth(**options: Any) -> Scenario:
    """Unlike and like again between flushes."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE), (1, 1, UNLIKE)), f=w.flush(2)
    )


@explored(deep="cold large")
def two_loads(**options: Any) -> Scenario:
    """Two loads of different users around a change and its flush."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, d=w.status(1), e=w.status(2), s=w.sets((1, 2, LIKE)), f=w.flush()
    )


@explored("cold")
def cold_like_succeeds(**options: Any) -> Scenario:
    """Two cold likes share a token, so neither has to load twice."""
    w = LikesWorld(**{"rounds": 2, **options})
    scenario = w.scenario(s=w.sets((1, 1, UNLIKE)), t=w.sets((1, 2, LIKE)))
    scenario.allowed = ()
    return scenario


@explored("counted", deep="cold")
def user_load_during_flush(**options: Any) -> Scenario:
    """One user's state is loaded while it is changed and flushed."""
    w = LikesWorld(**options)
    return w.scenario(s=w.sets((1, 1, UNLIKE)), t=w.sets((1, 1, LIKE)), f=w.flush(2))


@explored(deep="cold counted")
def count_load_during_flush(**options: Any) -> Scenario:
    """The count is loaded while another caller loads and changes it, and any key may expire."""
    w = LikesWorld(**options)
    return w.scenario({"x": expiry()}, d=w.lookup(2), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored("cold", deep="counted")
def count_load_and_direct_write(**options: Any) -> Scenario:
    """A row is inserted directly during two loads, which share a token. One call is resent."""
    w = LikesWorld(**options)
    faults = Faults(times=1, on=frozenset(("begin", "fill")), kinds=("resent",))
    return w.scenario(faults=faults, d=w.lookup(9), e=w.lookup(2), o=w.outside(9))


@explored("warm", deep="cold")
def two_flushers(**options: Any) -> Scenario:
    """Two flushers; each may pause anywhere and go on later."""
    w = LikesWorld(**options)
    return w.scenario(s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush(), g=w.flush())


@explored("warm", deep="cold")
def flushers_part_by_part(**options: Any) -> Scenario:
    """Two flushers, two users, and transactions of one change each."""
    w = LikesWorld(**{"batch_changes": 1, **options})
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), t=w.sets((1, 2, LIKE)), f=w.flush(), g=w.flush()
    )


@explored(deep="warm cold")
def flusher_dies(**options: Any) -> Scenario:
    """One of two flushers crashes at any step."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()},
        crashes=("f",),
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        f=w.flush(),
        g=w.flush(),
    )


@explored(deep="cold warm")
def lost_replies(**options: Any) -> Scenario:
    """Any request can fail, lose its reply or be resent. Callers retry."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=2),
        s=w.sets((1, 1, UNLIKE), tries=3),
        f=w.flush(tries=3),
    )


@explored(deep="warm cold")
def lost_reply_and_reader(**options: Any) -> Scenario:
    """One fault anywhere, with a reader and an expiry between."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()},
        faults=Faults(times=1),
        s=w.sets((1, 1, UNLIKE), tries=2),
        d=w.status(1, tries=2),
        f=w.flush(tries=2),
    )


MAINTENANCE_SCRIPTS = frozenset(("forget", "invalidate", "unlink"))


@explored(deep="warm cold")
def lost_reply_of_forget(**options: Any) -> Scenario:
    """Dropping a deleted item fails and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=MAINTENANCE_SCRIPTS),
        s=w.sets((1, 2, LIKE)),
        f=w.flush(),
        k=w.forget(tries=2),
    )


@explored("cold", deep="warm")
def lost_reply_of_invalidate(**options: Any) -> Scenario:
    """The invalidation after a direct SQL write fails and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=MAINTENANCE_SCRIPTS),
        o=w.outside(9, tries=2),
        d=w.status(1),
        f=w.flush(),
    )


@explored(deep="warm cold split")
def lost_reply_of_inspect(**options: Any) -> Scenario:
    """An audit runs during likes and a flush, and may fail and be retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=frozenset(("inspect",))),
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        f=w.flush(),
        a=w.audits(tries=2),
    )


@explored(deep="warm cold")
def lost_reply_of_due(**options: Any) -> Scenario:
    """Two flushers poll for due items, and one poll fails."""
    w = LikesWorld(**{"flush_delay": 0.001, **options})
    return w.scenario(
        {"t": tick(10, times=2)},
        faults=Faults(times=1, on=frozenset(("due",))),
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        f=w.flush_due(times=2, tries=2),
        g=w.flush_due(),
    )


@explored(deep="warm cold")
def invalidated_and_forgotten(**options: Any) -> Scenario:
    """A direct SQL write, a deletion and a flush run concurrently."""
    w = LikesWorld(**options)
    return w.scenario(s=w.sets((1, 2, LIKE)), o=w.outside(9), f=w.flush(), k=w.forget())


@explored("warm", deep="cold")
def several_items(**options: Any) -> Scenario:
    """Two items of one shard in one batch."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, **options})
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 1, UNLIKE)), t=w.sets((2, 2, LIKE)), f=w.flush()
    )


@explored(deep="warm cold")
def restarts_empty(**options: Any) -> Scenario:
    """The server restarts without its data, an old flusher holds a claim."""
    w = LikesWorld(**options)
    return w.scenario({"x": restart_empty()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


@explored(deep="warm cold")
def emptied(**options: Any) -> Scenario:
    """FLUSHALL runs at any point, and connections stay open."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


@explored(deep="warm cold")
def emptied_twice(**options: Any) -> Scenario:
    """FLUSHALL runs twice during likes and flushes."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all(2)}, s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), f=w.flush(2))


@explored(deep="cold")
def slow_opener(**options: Any) -> Scenario:
    """Callers open a new shard concurrently with FLUSHALL and a slow flusher."""
    w = LikesWorld(**{"opened": False, **options})
    return w.scenario({"x": flush_all()}, d=w.status(1), s=w.sets((1, 2, LIKE)), f=w.flush())


@explored(deep="cold")
def first_opening(**options: Any) -> Scenario:
    """Three callers open a new shard concurrently."""
    w = LikesWorld(**{"opened": False, **options})
    return w.scenario(s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


@explored("warm", deep="cold")
def epoch_record_lost(**options: Any) -> Scenario:
    """Only the epoch record is lost."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": delete(w.keys.epoch_record)}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush()
    )


@explored("warm", deep="cold")
def head_lost(**options: Any) -> Scenario:
    """The head expires twice, also while changes are pending."""
    w = LikesWorld(**options)
    lost = expiry(2, lambda key: key == w.keys.head("1"))
    return w.scenario({"x": lost}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush())


@explored(deep="warm cold")
def fails_over(**options: Any) -> Scenario:
    """A replica that stopped at any earlier moment becomes the primary at any later one."""
    w = LikesWorld(**{"witness": True, **options})
    return w.scenario({"x": failover()}, s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), f=w.flush(2))


@explored(deep="cold")
def fails_over_unseen(**options: Any) -> Scenario:
    """A failover happens behind a proxy that keeps connections open."""
    w = LikesWorld(**options)
    return w.scenario({"x": failover(hidden=True)}, d=w.status(1), e=w.status(2), f=w.flush())


@explored(deep="warm cold")
def deleted(**options: Any) -> Scenario:
    """The application deletes the item while it is liked, read and flushed."""
    w = LikesWorld(**options)
    scenario = w.scenario(
        s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), d=w.status(1), f=w.flush(), k=w.delete_item()
    )

    def check(view: Any) -> str | None:
        stranded = view.value(w.keys.journal("1")) and not view.value(w.keys.due)
        return "pending changes are not scheduled" if stranded else None

    return with_invariant(scenario, check)


@explored(deep="cold warm")
def forgotten(**options: Any) -> Scenario:
    """The application calls ``delete_item``."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush(), k=w.forget()
    )


@explored("warm", deep="cold")
def delete_rejected(**options: Any) -> Scenario:
    """The database rejects the deletion of an item that has pending changes."""
    w = LikesWorld(**options)
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 2, LIKE)), f=w.flush(), k=w.forget(rejected=True)
    )


@explored("warm", deep="cold")
def sql_fails_during_delete(**options: Any) -> Scenario:
    """Up to two SQL transactions fail or lose their reply while an item is deleted."""
    w = LikesWorld(**options)
    faults = Faults(times=2, on=frozenset(("remove", "snapshot", "commit")))
    return w.scenario(faults=faults, s=w.sets((1, 2, LIKE)), f=w.flush(), k=w.forget())


@explored(deep="counted cold")
def batched_load(**options: Any) -> Scenario:
    """Two users share a load while one of them unlikes the item."""
    w = LikesWorld(**options)
    return w.scenario({"x": expiry()}, d=w.lookup(2, 1), s=w.sets((1, 1, UNLIKE)), f=w.flush())


@explored(deep="cold warm")
def written_in_sql(**options: Any) -> Scenario:
    """The application writes SQL directly and then invalidates the item."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, o=w.outside(9), s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush()
    )


@explored(deep="cold")
def opener_dies(**options: Any) -> Scenario:
    """The first caller to open the shard may crash or lose a reply."""
    w = LikesWorld(**{"opened": False, "rounds": 4, **options})
    return w.scenario(
        faults=Faults(times=1),
        crashes=("s",),
        s=w.sets((1, 1, UNLIKE), tries=2),
        d=w.status(1, tries=2),
    )


@explored(deep="warm cold")
def parts_of_several_items(**options: Any) -> Scenario:
    """Two items, and transactions of one change each: a batch ends in the middle."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, "batch_changes": 1, **options})
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), t=w.sets((2, 2, LIKE)), f=w.flush(), g=w.flush()
    )


@explored("warm", deep="cold")
def committed(**options: Any) -> Scenario:
    """A committed like races with an unlike by the same user and with a flush."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(c=w.commits(1, 2, LIKE), s=w.sets((1, 2, UNLIKE)), f=w.flush())


@explored(deep="warm cold")
def committed_twice(**options: Any) -> Scenario:
    """Two devices of one user send the same committed like."""
    w = LikesWorld(**options)
    return w.scenario(c=w.commits(1, 2, LIKE), d=w.commits(1, 2, LIKE), f=w.flush())


@explored(deep="warm cold")
def committed_and_emptied(**options: Any) -> Scenario:
    """FLUSHALL runs during a committed like."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all()}, c=w.commits(1, 2, LIKE), f=w.flush())


@explored("warm", deep="cold")
def committed_and_journal_lost(**options: Any) -> Scenario:
    """The journal is lost during a committed like."""
    w = LikesWorld(**options)
    journal = {"x": delete(w.keys.journal("1"))}
    scenario = w.scenario(journal, c=w.commits(1, 2, LIKE), f=w.flush())
    scenario.observe = {**scenario.observe, "delete": w.on_journal_lost}
    return scenario


@explored(deep="warm cold")
def committed_and_failed_over(**options: Any) -> Scenario:
    """A failover to an older replica follows a committed like."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario({"x": failover()}, s=w.sets((1, 2, UNLIKE)), c=w.commits(1, 2, LIKE))


@explored("warm", deep="cold")
def shared_commit(**options: Any) -> Scenario:
    """A like that the shared committer handles races with an unlike and with a flush."""
    return committed(model=Grouping, **options)


@explored(deep="warm cold")
def shared_commit_twice(**options: Any) -> Scenario:
    """Two shared committers run at once, as they do after a turn has expired."""
    return committed_twice(model=Grouping, **options)


@explored("warm", deep="cold")
def shared_commit_and_journal_lost(**options: Any) -> Scenario:
    """The journal is lost while a like waits for the shared committer."""
    return committed_and_journal_lost(model=Grouping, **options)


@explored("warm", deep="cold")
def shared_commit_and_failed_over(**options: Any) -> Scenario:
    """A failover to an older replica happens while a like waits for the shared committer."""
    return committed_and_failed_over(model=Grouping, **options)


@explored(deep="warm cold")
def committed_refused_and_failed_over(**options: Any) -> Scenario:
    """SQL rejects one of two committed likes, and a failover happens."""
    w = LikesWorld(**{"model": RejectsUser3, **options})
    return w.scenario({"x": failover()}, c=w.commits(1, 2, LIKE), d=w.commits(1, 3, LIKE))


@explored(deep="warm cold")
def committed_with_a_rejected_row(**options: Any) -> Scenario:
    """SQL rejects one of two committed likes, possibly in another flusher's batch."""
    w = LikesWorld(**{"model": RejectsUser3, **options})
    scenario = w.scenario(
        {"x": expiry()}, c=w.commits(1, 2, LIKE), d=w.commits(1, 3, LIKE), f=w.flush()
    )
    scenario.final = w.no_rejected_like_is_cached
    return scenario


@explored("warm", deep="cold")
def merged_call(**options: Any) -> Scenario:
    """A merged call with repeated users races with flushes and expiries."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, t=w.merged((1, UNLIKE), (2, LIKE), (1, LIKE), (2, LIKE)), f=w.flush(2)
    )


@explored(deep="warm cold")
def merged_call_and_single_call(**options: Any) -> Scenario:
    """A merged call that may change nothing races with another process."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(
        {"x": expiry()}, t=w.merged((2, LIKE), (1, LIKE)), s=w.sets((1, 2, UNLIKE)), f=w.flush()
    )


@explored("warm", deep="cold")
def merged_call_retried(**options: Any) -> Scenario:
    """A merged call fails, loses its reply or is resent, and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1), t=w.merged((1, UNLIKE), (2, LIKE), tries=2), f=w.flush(tries=2)
    )


@explored(deep="warm cold")
def merged_call_and_epoch_record_lost(**options: Any) -> Scenario:
    """The epoch record is lost around a merged call."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": delete(w.keys.epoch_record)},
        s=w.sets((1, 1, UNLIKE)),
        t=w.merged((1, LIKE), (2, LIKE)),
        f=w.flush(),
    )


@explored(deep="counted")
def merged_call_of_uncached_users(**options: Any) -> Scenario:
    """A merged call finds the state of none of its users, or of only one."""
    w = LikesWorld(**options)
    return w.scenario(t=w.merged((1, UNLIKE), (2, LIKE), (2, UNLIKE)), d=w.lookup(2), f=w.flush())


@explored("split")
def merged_call_in_two_buckets(**options: Any) -> Scenario:
    """A merged call changes two buckets, of which one may be missing."""
    w = LikesWorld(**{"items": {1: (1, 4)}, **options})
    changes = w.merged((4, UNLIKE), (2, LIKE), (5, LIKE), (1, UNLIKE))
    return w.scenario({"x": expiry()}, t=changes, f=w.flush())
