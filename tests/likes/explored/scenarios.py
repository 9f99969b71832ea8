"""The explored scenarios. Each takes the options of ``LikesWorld``."""

from __future__ import annotations

from collections.abc import Callable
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
from likes.explored import damage, popular, uncached
from likes.explored.world import Grouping, LikesWorld, RejectsUser3

LIKE, UNLIKE = True, False


def same_user(**options: Any) -> Scenario:
    """Two devices of one user."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()},
        a=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        b=w.sets((1, 1, UNLIKE)),
        f=w.flush(),
    )


def two_users(**options: Any) -> Scenario:
    """Two users unlike an item, and one of them may be cached."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(
        {"x": expiry()}, a=w.sets((1, 1, UNLIKE)), b=w.sets((1, 2, UNLIKE)), f=w.flush()
    )


def last_unlike(**options: Any) -> Scenario:
    """The last like is removed during a read, flushes and expiries."""
    w = LikesWorld(**options)
    return w.scenario({"x": expiry()}, s=w.sets((1, 1, UNLIKE)), d=w.status(1), f=w.flush(2))


def back_and_forth(**options: Any) -> Scenario:
    """Unlike and like again between flushes."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE), (1, 1, UNLIKE)), f=w.flush(2)
    )


def two_loads(**options: Any) -> Scenario:
    """Two loads of different users around a change and its flush."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, d=w.status(1), e=w.status(2), s=w.sets((1, 2, LIKE)), f=w.flush()
    )


def user_load_during_flush(**options: Any) -> Scenario:
    """One user's state is loaded while it is changed, flushed and evicted."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(
        d=w.status(1), s=w.sets((1, 2, UNLIKE)), t=w.sets((1, 2, LIKE)), f=w.flush(2), e=w.evict(2)
    )


def user_load_without_likes(**options: Any) -> Scenario:
    """A user is loaded while the item has no likes. Another user then likes it and is evicted."""
    w = LikesWorld(**{"items": {1: ()}, **options})
    return w.scenario(d=w.status(1), s=w.sets((1, 2, LIKE)), f=w.flush(), e=w.evict(2))


def two_flushers(**options: Any) -> Scenario:
    """Two flushers; each may pause anywhere and go on later."""
    w = LikesWorld(**options)
    return w.scenario(s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush(), g=w.flush())


def flushers_part_by_part(**options: Any) -> Scenario:
    """Two flushers, two users, and transactions of one change each."""
    w = LikesWorld(**{"batch_changes": 1, **options})
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), t=w.sets((1, 2, LIKE)), f=w.flush(), g=w.flush()
    )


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


def lost_replies(**options: Any) -> Scenario:
    """Any request can fail, lose its reply or be resent. Callers retry."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=2),
        s=w.sets((1, 1, UNLIKE), tries=3),
        f=w.flush(tries=3),
    )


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


MAINTENANCE_SCRIPTS = frozenset(("forget", "invalidate", "evict"))


def lost_reply_of_forget(**options: Any) -> Scenario:
    """Writing the tombstone fails and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=MAINTENANCE_SCRIPTS),
        s=w.sets((1, 2, LIKE)),
        f=w.flush(),
        k=w.forget(tries=2),
    )


def lost_reply_of_invalidate(**options: Any) -> Scenario:
    """The invalidation after a direct SQL write fails and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=MAINTENANCE_SCRIPTS),
        o=w.outside(9, tries=2),
        d=w.status(1),
        f=w.flush(),
    )


def lost_reply_of_evict(**options: Any) -> Scenario:
    """An eviction fails and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=MAINTENANCE_SCRIPTS),
        s=w.sets((1, 1, UNLIKE)),
        d=w.status(1),
        e=w.evict(1, tries=2),
        f=w.flush(),
    )


def lost_reply_of_inspect(**options: Any) -> Scenario:
    """An audit runs during likes and a flush, and may fail and be retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1, on=frozenset(("inspect",))),
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        f=w.flush(),
        a=w.audits(tries=2),
    )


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


def invalidated_and_forgotten(**options: Any) -> Scenario:
    """A direct SQL write, a deletion and a flush run concurrently."""
    w = LikesWorld(**options)
    return w.scenario(s=w.sets((1, 2, LIKE)), o=w.outside(9), f=w.flush(), k=w.forget())


def several_items(**options: Any) -> Scenario:
    """Two items of one shard in one batch."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, **options})
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 1, UNLIKE)), t=w.sets((2, 2, LIKE)), f=w.flush()
    )


def restarts_empty(**options: Any) -> Scenario:
    """The server restarts without its data, an old flusher holds a claim."""
    w = LikesWorld(**options)
    return w.scenario({"x": restart_empty()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


def emptied(**options: Any) -> Scenario:
    """FLUSHALL runs at any point, and connections stay open."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


def emptied_twice(**options: Any) -> Scenario:
    """FLUSHALL runs twice during likes and flushes."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all(2)}, s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), f=w.flush(2))


def slow_opener(**options: Any) -> Scenario:
    """Callers open a new shard concurrently with FLUSHALL and a slow flusher."""
    w = LikesWorld(**{"opened": False, "full": False, **options})
    return w.scenario({"x": flush_all()}, d=w.status(1), s=w.sets((1, 2, LIKE)), f=w.flush())


def late_opener(**options: Any) -> Scenario:
    """After FLUSHALL, a delayed caller writes an old epoch record while a flush is in flight."""
    w = LikesWorld(**{"full": False, **options})
    return w.scenario({"x": flush_all()}, o=w.late_opener(), s=w.sets((1, 2, LIKE)), f=w.flush())


def first_opening(**options: Any) -> Scenario:
    """Three callers open a new shard concurrently."""
    w = LikesWorld(**{"opened": False, **options})
    return w.scenario(s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush())


def epoch_record_lost(**options: Any) -> Scenario:
    """Only the epoch record is lost."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": delete(w.keys.epoch_record)}, s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), f=w.flush()
    )


def header_lost(**options: Any) -> Scenario:
    """A dirty header is lost, which no TTL would do."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": delete(w.keys.header("1"))},
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        d=w.status(1),
        f=w.flush(),
    )


def fails_over(**options: Any) -> Scenario:
    """A replica that stopped at any earlier moment becomes the primary at any later one."""
    w = LikesWorld(**{"witness": True, **options})
    return w.scenario({"x": failover()}, s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), f=w.flush(2))


def fails_over_unseen(**options: Any) -> Scenario:
    """A failover happens behind a proxy that keeps connections open."""
    w = LikesWorld(**options)
    return w.scenario({"x": failover(hidden=True)}, d=w.status(1), e=w.status(2), f=w.flush())


def deleted(**options: Any) -> Scenario:
    """The application deletes the item while it is liked, read and flushed."""
    w = LikesWorld(**options)
    scenario = w.scenario(
        s=w.sets((1, 2, LIKE), (1, 2, UNLIKE)), d=w.status(1), f=w.flush(), k=w.delete_item()
    )

    def check(view: Any) -> str | None:
        stranded = view.value(w.keys.journal("1")) and not view.value(w.keys.due)
        return "pending changes are not scheduled" if stranded else None

    return damage.with_invariant(scenario, check)


def forgotten(**options: Any) -> Scenario:
    """The application calls ``forget_item``."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush(), k=w.forget()
    )


def delete_rejected(**options: Any) -> Scenario:
    """The database rejects the deletion of an item that has pending changes."""
    w = LikesWorld(**options)
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 2, LIKE)), f=w.flush(), k=w.forget(rejected=True)
    )


def sql_fails_during_delete(**options: Any) -> Scenario:
    """Up to two SQL transactions fail or lose their reply while an item is deleted."""
    w = LikesWorld(**options)
    faults = Faults(times=2, on=frozenset(("delete", "snapshot", "commit")))
    return w.scenario(faults=faults, s=w.sets((1, 2, LIKE)), f=w.flush(), k=w.forget())


def batched_load(**options: Any) -> Scenario:
    """Two users share a load while one of them unlikes the item."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, d=w.load_batch((1, 2), (1, 1)), s=w.sets((1, 1, UNLIKE)), f=w.flush()
    )


def evicted(**options: Any) -> Scenario:
    """A clean state is dropped to bound memory, at any moment."""
    w = LikesWorld(**options)
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), d=w.status(1), e=w.evict(1), f=w.flush()
    )


def written_in_sql(**options: Any) -> Scenario:
    """The application writes SQL directly and then invalidates the item."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, o=w.outside(9), s=w.sets((1, 2, LIKE)), d=w.status(1), f=w.flush()
    )


def opener_dies(**options: Any) -> Scenario:
    """The first caller to open the shard may crash or lose a reply."""
    w = LikesWorld(**{"opened": False, "rounds": 4, **options})
    return w.scenario(
        faults=Faults(times=1),
        crashes=("s",),
        s=w.sets((1, 1, UNLIKE), tries=2),
        d=w.status(1, tries=2),
    )


def parts_of_several_items(**options: Any) -> Scenario:
    """Two items, and transactions of one change each: a batch ends in the middle."""
    w = LikesWorld(**{"items": {1: (1,), 2: ()}, "batch_changes": 1, **options})
    return w.scenario(
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)), t=w.sets((2, 2, LIKE)), f=w.flush(), g=w.flush()
    )


def header_reaches_max_age(**options: Any) -> Scenario:
    """A busy header reaches ``max_age`` and is reloaded after a flush."""
    w = LikesWorld(**options)
    return w.scenario(
        {"t": tick(100_000_000), "x": expiry()},
        s=w.sets((1, 1, UNLIKE), (1, 1, LIKE)),
        d=w.status(1),
        f=w.flush(),
    )


def committed(**options: Any) -> Scenario:
    """A committed like races with an unlike by the same user and with a flush."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(c=w.commits(1, 2, LIKE), s=w.sets((1, 2, UNLIKE)), f=w.flush())


def committed_twice(**options: Any) -> Scenario:
    """Two devices of one user send the same committed like."""
    w = LikesWorld(**options)
    return w.scenario(c=w.commits(1, 2, LIKE), d=w.commits(1, 2, LIKE), f=w.flush())


def committed_and_emptied(**options: Any) -> Scenario:
    """FLUSHALL runs during a committed like."""
    w = LikesWorld(**options)
    return w.scenario({"x": flush_all()}, c=w.commits(1, 2, LIKE), f=w.flush())


def committed_and_journal_lost(**options: Any) -> Scenario:
    """The journal is lost during a committed like."""
    w = LikesWorld(**options)
    journal = {"x": delete(w.keys.journal("1"))}
    scenario = w.scenario(journal, c=w.commits(1, 2, LIKE), f=w.flush())
    scenario.observe = {**scenario.observe, "delete": w.on_journal_lost}
    return scenario


def committed_and_failed_over(**options: Any) -> Scenario:
    """A failover to an older replica follows a committed like."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario({"x": failover()}, s=w.sets((1, 2, UNLIKE)), c=w.commits(1, 2, LIKE))


def shared_commit(**options: Any) -> Scenario:
    """A like that the shared committer handles races with an unlike and with a flush."""
    return committed(model=Grouping, **options)


def shared_commit_twice(**options: Any) -> Scenario:
    """Two shared committers run at once, as they do after a turn has expired."""
    return committed_twice(model=Grouping, **options)


def shared_commit_and_journal_lost(**options: Any) -> Scenario:
    """The journal is lost while a like waits for the shared committer."""
    return committed_and_journal_lost(model=Grouping, **options)


def shared_commit_and_failed_over(**options: Any) -> Scenario:
    """A failover to an older replica happens while a like waits for the shared committer."""
    return committed_and_failed_over(model=Grouping, **options)


def committed_refused_and_failed_over(**options: Any) -> Scenario:
    """SQL rejects one of two committed likes, and a failover happens."""
    w = LikesWorld(**{"model": RejectsUser3, **options})
    return w.scenario({"x": failover()}, c=w.commits(1, 2, LIKE), d=w.commits(1, 3, LIKE))


def committed_with_a_rejected_row(**options: Any) -> Scenario:
    """SQL rejects one of two committed likes, possibly in another flusher's batch."""
    w = LikesWorld(**{"model": RejectsUser3, **options})
    scenario = w.scenario(
        {"x": expiry()}, c=w.commits(1, 2, LIKE), d=w.commits(1, 3, LIKE), f=w.flush()
    )
    scenario.final = w.no_rejected_like_is_cached
    return scenario


def merged_call(**options: Any) -> Scenario:
    """A merged call with repeated users races with flushes and expiries."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": expiry()}, t=w.merged((1, UNLIKE), (2, LIKE), (1, LIKE), (2, LIKE)), f=w.flush(2)
    )


def merged_call_and_single_call(**options: Any) -> Scenario:
    """A merged call that may change nothing races with another process."""
    w = LikesWorld(**{"items": {1: (1, 2)}, **options})
    return w.scenario(
        {"x": expiry()}, t=w.merged((2, LIKE), (1, LIKE)), s=w.sets((1, 2, UNLIKE)), f=w.flush()
    )


def merged_call_retried(**options: Any) -> Scenario:
    """A merged call fails, loses its reply or is resent, and is retried."""
    w = LikesWorld(**options)
    return w.scenario(
        faults=Faults(times=1), t=w.merged((1, UNLIKE), (2, LIKE), tries=2), f=w.flush(tries=2)
    )


def merged_call_and_epoch_record_lost(**options: Any) -> Scenario:
    """The epoch record is lost around a merged call."""
    w = LikesWorld(**options)
    return w.scenario(
        {"x": delete(w.keys.epoch_record)},
        s=w.sets((1, 1, UNLIKE)),
        t=w.merged((1, LIKE), (2, LIKE)),
        f=w.flush(),
    )


def merged_call_on_older_header(**options: Any) -> Scenario:
    """A merged call finds a header from an earlier epoch."""
    w = LikesWorld(**options)
    header = w.keys.header("1")
    older = [("HSET", header, "#e", 0, "#n", 5, "u1", 1), ("PEXPIRE", header, 3_600_000)]
    return w.scenario(setup=older, t=w.merged((1, LIKE), (2, LIKE), load_first=False), f=w.flush())


def like_on_older_header(**options: Any) -> Scenario:
    """A single call finds a header from an earlier epoch."""
    w = LikesWorld(**options)
    header = w.keys.header("1")
    older = [("HSET", header, "#e", 0, "#n", 5, "u1", 1), ("PEXPIRE", header, 3_600_000)]
    return w.scenario(setup=older, s=w.sets((1, 1, UNLIKE)), f=w.flush())


def merged_call_of_uncached_users(**options: Any) -> Scenario:
    """A merged call finds the count, but the state of none of its users."""
    w = LikesWorld(**options)
    header = w.keys.header("1")
    count = [("HSET", header, "#e", 1, "#n", 1, "#born", 10**15), ("PEXPIRE", header, 3_600_000)]
    return w.scenario(
        setup=count, t=w.merged((1, UNLIKE), (2, LIKE), load_first=False), f=w.flush()
    )


SCENARIOS: dict[str, Callable[..., Scenario]] = {
    scenario.__name__: scenario
    for scenario in (
        same_user,
        two_users,
        last_unlike,
        back_and_forth,
        two_loads,
        user_load_during_flush,
        user_load_without_likes,
        two_flushers,
        flushers_part_by_part,
        flusher_dies,
        lost_replies,
        lost_reply_and_reader,
        lost_reply_of_forget,
        lost_reply_of_invalidate,
        lost_reply_of_evict,
        lost_reply_of_inspect,
        lost_reply_of_due,
        invalidated_and_forgotten,
        several_items,
        restarts_empty,
        emptied,
        emptied_twice,
        slow_opener,
        late_opener,
        first_opening,
        epoch_record_lost,
        header_lost,
        fails_over,
        fails_over_unseen,
        deleted,
        forgotten,
        delete_rejected,
        sql_fails_during_delete,
        batched_load,
        evicted,
        written_in_sql,
        opener_dies,
        parts_of_several_items,
        header_reaches_max_age,
        committed,
        committed_twice,
        committed_and_emptied,
        committed_and_journal_lost,
        committed_and_failed_over,
        shared_commit,
        shared_commit_twice,
        shared_commit_and_journal_lost,
        shared_commit_and_failed_over,
        committed_refused_and_failed_over,
        committed_with_a_rejected_row,
        merged_call,
        merged_call_and_single_call,
        merged_call_retried,
        merged_call_and_epoch_record_lost,
        merged_call_on_older_header,
        like_on_older_header,
        merged_call_of_uncached_users,
        *damage.SCENARIOS,
        *popular.SCENARIOS,
        *uncached.SCENARIOS,
    )
}
