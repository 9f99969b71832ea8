"""Removes each safety check in turn, and shows a schedule that then fails on a real database.

Reading the count and the rows in one snapshot has no mutant. It matters only for direct SQL
writers, because load tokens cover the other cases.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from fencepost.likes import SqlLikes
from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.load_buckets import Sizes
from fencepost.likes.scripts import SCRIPTS, Scripts
from likes.races import schedules
from likes.races.schedules import (
    BEGIN_DIRTY,
    CANCELLING,
    COUNT_TOKEN,
    FILL_DIRTY,
    JOURNALLING,
    LOGGING,
    REPLAY,
    WATCH_DIRTY,
    counted,
    warmed,
)
from support.worlds.likes import TABLES, Lab, LabMaker, altered, drifted, field, must_fail

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost.likes.store import Committed, ItemBatch, ShardId

ELSEWHERE = "0" * 40 + ":" + "0" * 40


# Schedules without a race number


def like_renews_the_head(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.command("PEXPIRE", lab.keys.head(str(item)), 60_000)
    lab.unlike(item, "u1")
    assert lab.pttl(lab.keys.head(str(item))) > 60_000


def lost_between_begin_and_fill(lab: Lab) -> None:
    item = lab.item("u1")
    play = lab.run("a.begin a.statuses", a=lab.load(item, "u1"))
    lab.unlike(item, "u1")
    lab.lose_head(item)
    play.run("a.fill")
    lab.assert_visible(item, set(), {"u1"})


def fill_after_a_like(lab: Lab) -> None:
    item = lab.item("u1")
    play = lab.run("a.begin a.statuses", a=lab.load(item, "u1"))
    lab.unlike(item, "u1")
    play.run("a.fill")
    assert lab.like(item, "u1").count == 1


def change_after_a_loaded_state(lab: Lab) -> None:
    """The state that was loaded for the first call stays with the token until the flush."""
    item = counted(lab, "u1")
    assert lab.unlike(item, "u1").changed
    assert lab.like(item, "u1").changed


def pair_without_head(lab: Lab) -> None:
    item = counted(lab, "u1")
    play = lab.run("a.begin a.statuses", a=lab.load(item, "u1"))
    lab.lose_head(item)
    play.run("a.fill")
    lab.assert_visible(item, {"u1"})


def state_of_an_older_epoch(lab: Lab) -> None:
    """A commit is never acknowledged, because the server loses the journal and the record."""
    item = counted(lab)
    lab.like(item, "u1")
    lab.run("f.claim f.commit f.crash", f=lab.flush(item))
    lab.delete(lab.keys.epoch_record, lab.keys.journal(str(item)))
    lab.open()
    lab.do(lab.load(item))
    assert lab.unlike(item, "u1").changed


def like_before_the_store(lab: Lab) -> None:
    item = lab.item("u1")
    play = lab.run("a.watch a.snapshot a.lrange", a=lab.load_likers(item))
    lab.like(item, "u2")
    play.run("a.store")
    lab.assert_visible(item, {"u1", "u2"})


def pending_before_the_watch(lab: Lab) -> None:
    item = counted(lab, "u1", "u2")
    lab.unlike(item, "u1")
    lab.do(lab.load_likers(item))
    lab.assert_visible(item, {"u2"}, {"u1"})


def outdated_entry_without_head(lab: Lab) -> None:
    """A failover has restored an entry that SQL will skip."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    old = lab.journal(item)[field("u2")]
    lab.unlike(item, "u2")
    lab.flush_now(item)
    lab.lose_head(item)
    lab.command("HSET", lab.keys.journal(str(item)), field("u2"), old)
    lab.assert_visible(item, {"u1"}, {"u2"})


def bucket_of_an_earlier_load(lab: Lab) -> None:
    item = warmed(lab, "u1")
    insert_directly(lab, item)
    lab.lose_head(item)
    assert lab.unlike(item, "outside").changed


def like_with_an_outdated_mask(lab: Lab) -> None:
    users = [f"u{number}" for number in range(8)]
    item = lab.item(*users)
    lab.do(lab.load_likers(item, Sizes(bucket=6)))
    assert all(lab.unlike(item, user).changed for user in users)


def head_replaced_between_pieces(lab: Lab) -> None:
    """Without its head, the first piece misses a like. The second must not revive it."""
    item = lab.item("u1", "u4")
    loader = lab.load_likers(item, Sizes(bucket=3, piece=1))
    play = lab.run("a.watch a.snapshot a.lrange a.store", a=loader)
    lab.lose_head(item)
    lab.do(lab.load(item))
    play.run("a.lrange a.store")
    assert lab.all_keys() == {"E", f"N:{item}", f"G:{item}", f"L:0:{item}"}


def older_copy(lab: Lab) -> int:
    """Emulate a failover to a replica that predates u2's flushed like."""
    item = warmed(lab, "u1")
    before = lab.dump()
    lab.like(item, "u2")
    lab.flush_now(item)
    lab.flushall()
    for key, (value, expires) in before.items():
        lab.command("RESTORE", f"{lab.keys.tag}:{key}", 60_000 if expires else 0, value)
    lab.command("HSET", lab.keys.epoch_record, "id", ELSEWHERE)
    lab.known = dataclasses.replace(lab.known, server=ELSEWHERE)  # The previous server.
    return item


def failover_loses_a_suffix(lab: Lab) -> None:
    item = older_copy(lab)
    assert lab.unlike(item, "u2").changed
    lab.open()
    lab.assert_likers(item, {"u1"}, {"u2"})


def failover_noticed_by_another(lab: Lab) -> None:
    item = older_copy(lab)
    lab.open()  # Another process opens the shard. The old head remains.
    assert lab.head(item).epoch != lab.known.epoch
    assert lab.unlike(item, "u2").changed
    lab.assert_likers(item, {"u1"}, {"u2"})


def older_snapshot(lab: Lab) -> None:
    """The slow opener: see test_slow_opener_cannot_restore_an_old_epoch."""
    item = lab.item("u1")
    lab.flushall()
    play = lab.run("slow.epoch slow.look slow.raise_epoch", slow=lab.opener())
    lab.open()
    lab.like(item, "u2")
    play.add(old=lab.flush(item))
    play.run("old.claim")
    lab.flushall()
    play.run("slow.open")
    lab.known = play.result("slow")
    lab.run("r.begin r.statuses r.fill", r=lab.load(item, "u2"))
    play.run("old.commit")
    assert lab.rows(item) == {"u1", "u2"}
    lab.assert_visible(item, {"u1", "u2"})


def old_journal_comes_back(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    old = lab.journal(item)[field("u2")]
    lab.unlike(item, "u2")
    lab.flush_now(item)
    lab.delete(lab.keys.epoch_record, lab.keys.head(str(item)))
    lab.command("HSET", lab.keys.journal(str(item)), field("u2"), old)
    lab.command("ZADD", lab.keys.due, 0, str(item))
    lab.open()
    lab.drain()
    assert lab.rows(item) == {"u1"}


def late_partial_flush(lab: Lab) -> None:
    """Partial batches store no item version, so only the fencing token rejects the late flush."""
    item = warmed(lab, "u2")
    lab.like(item, "u1")
    lab.like(item, "u3")
    play = lab.run("zombie.claim", zombie=lab.flush(item))
    lab.unlike(item, "u1")
    lab.flush_now(item)
    play.run("zombie.commit")
    assert "u1" not in lab.rows(item)
    play.run("zombie.*")
    lab.assert_likers(item, {"u2", "u3"}, {"u1"})


def due_list_lost(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.due)
    lab.like(item, "u2")
    lab.drain()
    assert lab.rows(item) == {"u1", "u2"}


def due_list_lost_with_the_head(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.due, lab.keys.head(str(item)))
    play = lab.run("a.begin a.crash", a=lab.load(item))
    assert str(play)
    lab.drain()
    assert lab.rows(item) == {"u1", "u2"}


def invalidated_load(lab: Lab) -> None:
    item = lab.item("u1")
    schedule = "a.begin a.statuses b.watch b.snapshot"
    play = lab.run(schedule, a=lab.load(item), b=lab.load_likers(item))
    insert_directly(lab, item)
    lab.do(lambda io: lifecycle.invalidate(io, lab.shard, str(item)))
    play.run("a.fill b.*")
    lab.assert_visible(item, {"u1", "outside"})


def load_that_was_taken_over(lab: Lab) -> None:
    """The log now belongs to a later load, and lacks the like."""
    item = lab.item("u1")
    play = lab.run("a.watch a.snapshot", a=lab.load_likers(item))
    lab.like(item, "u2")
    lab.run("b.watch", b=lab.load_likers(item))
    play.run("a.*")
    lab.assert_visible(item, {"u1", "u2"})


def insert_directly(lab: Lab, item: int) -> None:
    with lab.engine.begin() as connection:
        likes, items = TABLES["likes"], TABLES["item"].table
        connection.execute(likes.insert().values(activity_id=item, user_id="outside"))
        more = {"like_count": items.c.like_count + 1}
        connection.execute(items.update().where(items.c.id == item).values(more))


# -- stores that lack a safety check


class Fenceless(SqlLikes):
    """Ignores fencing tokens."""

    def commit(
        self, shard_id: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        return super().commit(shard_id, epoch, 2**62, batches)


class WithoutItemVersions(SqlLikes):
    """Does not remember which version was flushed last."""

    def commit(
        self, shard_id: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        parts = [dataclasses.replace(batch, whole=False) for batch in batches]
        return super().commit(shard_id, epoch, fence, parts)


class PartialAsWhole(SqlLikes):
    """Treats a partial batch as the item's entire journal."""

    def commit(
        self, shard_id: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        wholes = [dataclasses.replace(batch, whole=True) for batch in batches]
        return super().commit(shard_id, epoch, fence, wholes)


def parts_in_two_flushes(lab: Lab) -> None:
    item = warmed(lab)
    for user in ("u3", "u2", "u1"):
        lab.like(item, user)
    lab.like(item, "u4")
    lab.unlike(item, "u3")  # The journal's first entry now has the newest version.
    lab.drain()
    assert lab.rows(item) == {"u1", "u2", "u4"}
    assert drifted(lab.engine) == []


# -- the table


@dataclass(frozen=True)
class Mutant:
    """A guard, how it is taken out, and what then goes wrong."""

    guard: str
    schedule: Callable[[Lab], None]
    texts: tuple[tuple[str, str, str], ...] = ()  # (script, original text, replacement)
    store: type[SqlLikes] | None = None
    options: tuple[tuple[str, Any], ...] = ()

    def scripts(self) -> Scripts:
        scripts = SCRIPTS
        for verb, old, new in self.texts:
            script = altered(getattr(scripts, verb), old, new)
            scripts = dataclasses.replace(scripts, **{verb: script})
        return scripts


ONE_BY_ONE = (("batch_changes", 1),)
INVALIDATION = "'UNLINK', head, tokens, log"

MUTANTS = [
    Mutant("fill compares the count's token", schedules.r4, (("fill", COUNT_TOKEN, "false"),)),
    Mutant(
        "fill compares the user's token",
        schedules.r36,
        (("fill", "redis.call('HGET', tokens, user) == own", "true"),),
    ),
    Mutant(
        "ack revokes the count's token",
        schedules.r4,
        (("ack", "redis.call('HDEL', tokens, '#')", ""),),
    ),
    Mutant(
        "ack revokes the users' tokens",
        schedules.r36,
        (("ack", "redis.call('HDEL', tokens, unpack(users))", ""),),
    ),
    Mutant(
        "a lost head is not loaded over its journal",
        schedules.dirty,
        (("begin", BEGIN_DIRTY, "false"), ("fill", FILL_DIRTY, "")),
    ),
    Mutant(
        "fill checks the journal again", lost_between_begin_and_fill, (("fill", FILL_DIRTY, ""),)
    ),
    Mutant(
        "a single-user load creates no head",
        pair_without_head,
        (("fill", "if field ~= '#' then return {'REFUSED'} end", ""),),
    ),
    Mutant(
        "fill keeps a cached count",
        fill_after_a_like,
        (("fill", FILL_DIRTY, ""), ("fill", "if not cached.count then", "if true then")),
    ),
    Mutant(
        "the journal takes precedence over a loaded state",
        change_after_a_loaded_state,
        (("set", "if entry and not kinds then return entry:sub(1, 1) end", ""),),
    ),
    Mutant(
        "a loaded state belongs to one epoch",
        state_of_an_older_epoch,
        (("set", "'=' .. epoch .. ':(.+)$'", "':(.+)$'"),),
    ),
    Mutant(
        "a like renews the head",
        like_renews_the_head,
        (("set", "text, 'PX', lifetime", "text, 'KEEPTTL'"),),
    ),
    Mutant("a like is logged", schedules.r8, (("set", LOGGING, ""),)),
    Mutant("store applies the log to the buckets", schedules.r5, (("store", REPLAY, ""),)),
    Mutant(
        "store applies the log to the count",
        like_before_the_store,
        (("store", "changes = changes + change", ""),),
    ),
    Mutant(
        "store compares the log's token",
        load_that_was_taken_over,
        (("store", "redis.call('LINDEX', log, 0) ~= token", "false"),),
    ),
    Mutant(
        "a later piece needs the head of the first",
        head_replaced_between_pieces,
        (("store", " or cached.generation ~= token", ""),),
    ),
    Mutant(
        "a load of the likers reads the journal",
        pending_before_the_watch,
        (("watch", "cached.mask, pending}", "cached.mask, 0}"),),
    ),
    Mutant(
        "a load of the likers needs a head or an empty journal",
        outdated_entry_without_head,
        (("watch", WATCH_DIRTY, "false"),),
    ),
    Mutant(
        "a bucket of another generation is ignored",
        bucket_of_an_earlier_load,
        (("set", " and bucket:match('^%S+') == cached.generation", ""),),
    ),
    Mutant(
        "set compares the caller's mask",
        like_with_an_outdated_mask,
        (("set", "cached.mask ~= mask", "false"),),
    ),
    Mutant(
        "ack removes the exact entry",
        schedules.r42,
        (("ack", "stored[n] == entries[first + n][2]", "true"),),
    ),
    Mutant("SQL refuses an older epoch", schedules.r32, store=schedules.AnyEpoch),
    Mutant(
        "an epoch record belongs to one server",
        failover_loses_a_suffix,
        (("look", "complete and record[2] or ''", "complete and server or ''"),),
    ),
    Mutant(
        "a head of an older epoch is ignored",
        failover_noticed_by_another,
        (("set", "count = stamp == epoch and", "count ="),),
    ),
    Mutant(
        "fill carries the epoch of its snapshot",
        older_snapshot,
        (
            (
                "fill",
                "if current ~= epoch then",
                "epoch = current if false then",
            ),
        ),
    ),
    Mutant("SQL skips outdated changes", old_journal_comes_back, store=WithoutItemVersions),
    Mutant(
        "only a whole batch advances the item version",
        parts_in_two_flushes,
        store=PartialAsWhole,
        options=ONE_BY_ONE,
    ),
    Mutant("SQL refuses an older fence", late_partial_flush, store=Fenceless, options=ONE_BY_ONE),
    Mutant("versions carry their epoch", schedules.r31, store=schedules.VersionsWithoutEpoch),
    Mutant(
        "every change of a user is a new entry",
        schedules.r41,
        (("set", JOURNALLING, CANCELLING),),
    ),
    Mutant(
        "a click that changes nothing still schedules the flush",
        due_list_lost,
        (("set", "if pending and not scheduled then", "if journalled then"),),
    ),
    Mutant(
        "a load that finds a journal schedules its flush",
        due_list_lost_with_the_head,
        (("begin", "redis.call('ZADD', due, 'NX', now() + delay_ms, item)", ""),),
    ),
    Mutant(
        "invalidate revokes the tokens",
        invalidated_load,
        (("invalidate", INVALIDATION, "'UNLINK', head, log"),),
    ),
    Mutant(
        "invalidate removes the log",
        invalidated_load,
        (("invalidate", INVALIDATION, "'UNLINK', head, tokens"),),
    ),
]
named = pytest.mark.parametrize("mutant", MUTANTS, ids=[mutant.guard for mutant in MUTANTS])


@named
def test_schedule_passes_with_the_check(make_lab: LabMaker, mutant: Mutant) -> None:
    mutant.schedule(make_lab(**dict(mutant.options)))


@named
def test_schedule_fails_without_the_check(make_lab: LabMaker, mutant: Mutant) -> None:
    store = mutant.store
    lab = make_lab(
        scripts=mutant.scripts(),
        store=(lambda engine: store(engine, **TABLES)) if store else None,
        **dict(mutant.options),
    )
    with must_fail():
        mutant.schedule(lab)
