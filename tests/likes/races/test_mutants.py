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

from fencepost._core.port import run_sync
from fencepost.likes import SqlLikes
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.scripts import SCRIPTS, Scripts
from likes.races import schedules
from likes.races.schedules import warmed
from support.worlds.likes import TABLES, Lab, LabMaker, altered, drifted, field, must_fail

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost.likes.store import Committed, ItemBatch, ShardId

ELSEWHERE = "0" * 40 + ":" + "0" * 40


# Schedules without a race number


def dirty_never_expires(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.unlike(item, "u1")
    assert lab.pttl(lab.keys.header(str(item))) == -1


def lost_between_begin_and_fill(lab: Lab) -> None:
    item = lab.item("u1")
    play = lab.run("a.hmget a.begin a.snapshot", a=lab.status(item, "u1"))
    lab.unlike(item, "u1")
    lab.lose_head(item)
    play.run("a.fill")
    lab.assert_visible(item, set(), {"u1"})


def pair_without_header(lab: Lab) -> None:
    item = warmed(lab, "u1")
    play = lab.run("a.hmget a.begin a.snapshot", a=lab.status(item, "u1"))
    lab.like(item, "u3")
    lab.flush_now(item)
    lab.lose_head(item)
    play.run("a.fill")
    lab.assert_visible(item, {"u1", "u3"})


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
    lab.open()  # Another process opens the shard. The old header remains.
    assert lab.header(item)["#e"] != lab.known.epoch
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
    reader = lab.run("r.hmget r.begin r.snapshot r.fill", r=lab.status(item, "u2"))
    play.run("old.commit")
    reader.run("r.*")
    assert lab.rows(item) == {"u1", "u2"}
    lab.assert_visible(item, {"u1", "u2"})


def old_journal_comes_back(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    old = lab.journal(item)[field("u2")]
    lab.unlike(item, "u2")
    lab.flush_now(item)
    lab.delete(lab.keys.epoch_record, lab.keys.header(str(item)))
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


def due_list_lost_with_the_header(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.due, lab.keys.header(str(item)))
    play = lab.run("a.hmget a.begin a.crash", a=lab.status(item, "u2"))
    assert str(play)
    lab.drain()
    assert lab.rows(item) == {"u1", "u2"}


def evicted_liker(lab: Lab) -> None:
    item = warmed(lab, "u1", "u2")
    evict(lab, item, "u1")
    assert lab.read(item, "u1") == LikeStatus(True, 2)
    assert lab.unlike(item, "u1").changed


def evicted_while_dirty(lab: Lab) -> None:
    item = warmed(lab, "u1", "u2")
    lab.unlike(item, "u1")
    evict(lab, item, "u1")
    assert lab.read(item, "u1") == LikeStatus(False, 1)
    lab.assert_likers(item, {"u2"}, {"u1"})


def evict(lab: Lab, item: int, user: str) -> None:
    keys = (lab.keys.header(str(item)), lab.keys.journal(str(item)))
    run_sync(lab.port.run(lab.shard.scripts.evict(keys, (field(user),))))


def invalidated_load(lab: Lab) -> None:
    item = lab.item("u1")
    play = lab.run("a.hmget a.begin a.snapshot", a=lab.status(item, "u1"))
    insert_directly(lab, item)
    keys = (lab.keys.header(str(item)), lab.keys.tokens(str(item)))
    run_sync(lab.port.run(lab.shard.scripts.invalidate(keys)))
    play.run("a.fill")
    lab.assert_visible(item, {"u1", "outside"})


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


SPARSE = (("full_max", 0),)
ONE_BY_ONE = (("batch_changes", 1),)
EPOCH_OF_HEADER = "if cached[1] and cached[1] ~= epoch then"

MUTANTS = [
    Mutant(
        "fill compares the load's token",
        schedules.r4,
        (("fill", "if stored[n] == presented then", "if true then"),),
    ),
    Mutant(
        "ack revokes the header's token",
        schedules.r8,
        (("ack", "redis.call('HDEL', tokens, '#')", ""),),
    ),
    Mutant(
        "ack revokes the users' tokens",
        schedules.r36,
        (("ack", "redis.call('HDEL', tokens, unpack(users))", ""),),
        options=SPARSE,
    ),
    Mutant(
        "a lost header is not loaded over its journal",
        schedules.dirty,
        (
            ("begin", "redis.call('HLEN', journal) > 0", "false"),
            ("fill", "  if not clean then return {'DIRTY'} end\n  if field", "  if field"),
        ),
    ),
    Mutant(
        "fill checks the journal again",
        lost_between_begin_and_fill,
        (("fill", "  if not clean then return {'DIRTY'} end\n  if field", "  if field"),),
    ),
    Mutant(
        "a single-user load creates no header",
        pair_without_header,
        (("fill", "if field ~= '#' then return {'REFUSED'} end", ""),),
        options=SPARSE,
    ),
    Mutant("fill keeps cached states", schedules.r5, (("fill", "HSETNX", "HSET"),)),
    Mutant(
        "a dirty header never expires",
        dirty_never_expires,
        (("set", "redis.call('PERSIST', header)", ""),),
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
        "a header of an older epoch is ignored",
        failover_noticed_by_another,
        (("set", EPOCH_OF_HEADER, "if false then"),),
    ),
    Mutant(
        "fill carries the epoch of its snapshot",
        older_snapshot,
        (
            (
                "fill",
                "local refusal",
                "epoch = redis.call('HGET', epoch_record, 'e')\nlocal refusal",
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
        (
            (
                "set",
                "redis.call('HSET', journal, user, version)",
                "if redis.call('HGET', journal, user) then redis.call('HDEL', journal, user) "
                "else redis.call('HSET', journal, user, version) end",
            ),
        ),
    ),
    Mutant(
        "a click that changes nothing still schedules the flush",
        due_list_lost,
        (("set", "if pending and pending ~= '' and not scheduled then", "if false then"),),
    ),
    Mutant(
        "a load that finds a journal schedules its flush",
        due_list_lost_with_the_header,
        (("begin", "redis.call('ZADD', due, 'NX', now() + delay_ms, item)", ""),),
    ),
    Mutant(
        "evict clears the full flag",
        evicted_liker,
        (("evict", "redis.call('HDEL', header, '#full')", ""),),
    ),
    Mutant(
        "evict spares pending changes",
        evicted_while_dirty,
        (("evict", "and redis.call('HEXISTS', journal, ARGV[i]) == 0", ""),),
    ),
    Mutant(
        "invalidate revokes the tokens",
        invalidated_load,
        (("invalidate", "redis.call('UNLINK', header, tokens)", "redis.call('UNLINK', header)"),),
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
