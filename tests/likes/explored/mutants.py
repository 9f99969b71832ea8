"""A mutant for each safety check of the like cache, with a scenario that exposes it.

A test requires every condition in every script to have a mutant or an entry in ``NO_GUARD``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence, Set
from dataclasses import dataclass, fields
from importlib import resources

from fencepost.likes.store import Change, Id, ItemBatch, ShardId
from fencepost.testing import Scenario
from fencepost.testing.models.likes import ItemRow, ModelLikes, ShardRow, Version
from likes.explored.scenarios import SCENARIOS
from likes.explored.world import SCRIPTS, without


class AnyEpoch(ModelLikes):
    """A store that does not compare epochs."""

    def refuses(self, shard: ShardRow, epoch: int, fence: int) -> str:
        return "fence" if shard.fence > fence else ""


class AnyFence(ModelLikes):
    """A store that does not compare fences."""

    def refuses(self, shard: ShardRow, epoch: int, fence: int) -> str:
        return "" if shard.epoch == epoch else "epoch"


class AnyVersion(ModelLikes):
    """A store that ignores item versions."""

    def is_fresh(self, row: ItemRow, change: Change) -> bool:
        return True


class PartsCount(ModelLikes):
    """A store that advances the item version after a partial batch."""

    def remembers(self, row: ItemRow, batch: ItemBatch) -> Version:
        return max(row.version, *(change.version for change in batch.changes), (0, 0))


class ChangesCount(ModelLikes):
    """A store that counts requested changes instead of changed rows."""

    def moves(self, before: Set[Id], after: Set[Id], fresh: Sequence[Change]) -> int:
        return sum(1 if change.liked else -1 for change in fresh)


class UnconditionalRaise(ModelLikes):
    """A store that raises the epoch without comparing it."""

    def raise_epoch(self, shard_id: ShardId, seen: int, epoch: int) -> bool:
        return super().raise_epoch(shard_id, self.epoch(shard_id), epoch)


class EpochStays(ModelLikes):
    """A store that keeps the epoch when a shard is reopened."""

    def raise_epoch(self, shard_id: ShardId, seen: int, epoch: int) -> bool:
        return (
            self.epoch(shard_id) == seen
            if self.epoch(shard_id)
            else super().raise_epoch(shard_id, seen, epoch)
        )


@dataclass(frozen=True, slots=True)
class Mutant:
    """One removed safety check.

    Args:
        name: The resulting defect. It is also the key in counterexamples.json.
        where: The scenario name, optionally followed by " sparse".
        verb: The mutated scripts, such as ``begin+fill``.
        cuts: Pairs of original and replacement text.
        model: The store class, which may be the mutated part.
    """

    name: str
    where: str
    verb: str = ""
    cuts: tuple[tuple[str, str], ...] = ()
    model: type[ModelLikes] = ModelLikes

    def scenario(self) -> Scenario:
        name, _, kind = self.where.partition(" ")
        scripts = without(self.verb, *self.cuts) if self.verb else SCRIPTS
        return SCENARIOS[name](full=kind != "sparse", model=self.model, scripts=scripts)


REFUSAL = "if refusal then return refusal end"
ELSEWHERE = "if server_changed(server) then"
OTHER_EPOCH = "if current ~= epoch then return {'CLOSED', current or ''} end"
DIRTY = "if not clean then return {'DIRTY'} end\n  if field"
DELETE_ITEM_KEYS = "redis.call('UNLINK', header, journal, tokens)"
OWN_EPOCH = "local epoch, token, field = redis.call('HGET', epoch_record, 'e') or ''"
PIECE = "redis.call('HGET', header, '#full') ~= token .. ' ' .. first"

MUTANTS = [
    # set
    Mutant("set in a closed shard", "epoch_record_lost", "set", ((OTHER_EPOCH, ""),)),
    Mutant(
        "set at any epoch",
        "epoch_record_lost",
        "set",
        (("if current ~= epoch", "if not current"),),
    ),
    Mutant(
        "set on a header of an older epoch",
        "like_on_older_header",
        "set",
        (
            (
                "if cached[1] and cached[1] ~= epoch then return {'COLD'} end",
                "",
            ),
        ),
    ),
    Mutant(
        "set treats uncached as not liked",
        "two_users sparse",
        "set",
        (("cached[4] or (cached[3] and '0')", "cached[4] or (cached[2] and '0')"),),
    ),
    Mutant(
        "set changes an uncached state",
        "user_load_during_flush sparse",
        "set",
        (("if not state then return", "if not count then return"),),
    ),
    Mutant("set leaves the TTL", "last_unlike", "set", (("redis.call('PERSIST', header)", ""),)),
    Mutant(
        "set does not schedule a flush",
        "last_unlike",
        "set",
        (("redis.call('ZADD', due, due_time(at, delay_ms), item)", ""),),
    ),
    Mutant(
        "set does not record the dirty time",
        "last_unlike",
        "set",
        (("redis.call('ZADD', since, 'NX', at, item)", ""),),
    ),
    Mutant(
        "set reuses sequence numbers",
        "back_and_forth",
        "set",
        (("redis.call('HINCRBY', epoch_record, 's', 1)", "1"),),
    ),
    Mutant(
        "set counts the same click twice",
        "committed_twice",
        "set",
        (("if state ~= want then", "if true then"),),
    ),
    Mutant(
        "set fails midway on a wrong key type",
        "wrong_key_type",
        "set",
        (
            (
                "if not scheduled then redis.call('HLEN', journal) redis.call('ZSCORE', since, item) end",
                "",
            ),
        ),
    ),
    Mutant(
        "set leaves a lost due time lost",
        "due_time_lost",
        "set",
        (("if pending and pending ~= '' and not scheduled then", "if false then"),),
    ),
    # set_many
    Mutant(
        "set_many fails midway on a wrong key type",
        "wrong_key_type",
        "set_many",
        (
            (
                "if not scheduled then redis.call('HLEN', journal) redis.call('ZSCORE', since, item) end",
                "",
            ),
        ),
    ),
    Mutant(
        "set_many leaves a lost due time lost",
        "due_time_lost_for_several",
        "set_many",
        (("    pending = pending or answers[n][3] ~= ''\n", ""),),
    ),
    Mutant(
        "set_many in a closed shard",
        "merged_call_and_epoch_record_lost",
        "set_many",
        (("if refusal then return {refusal} end", ""),),
    ),
    Mutant(
        "set_many on a header of an older epoch",
        "merged_call_on_older_header",
        "set_many",
        (
            (
                "if cached[1] and cached[1] ~= epoch then return {{'COLD'}} end",
                "",
            ),
        ),
    ),
    Mutant(
        "set_many treats uncached as not liked",
        "merged_call_and_single_call sparse",
        "set_many",
        (("if not state then", "if false then"),),
    ),
    Mutant(
        "set_many ignores earlier changes in its batch",
        "merged_call",
        "set_many",
        (("states[user] or cached", "cached"),),
    ),
    Mutant(
        "set_many counts the same click twice",
        "merged_call",
        "set_many",
        (("elseif state ~= want then", "elseif true then"),),
    ),
    Mutant(
        "set_many reuses sequence numbers",
        "merged_call_and_single_call",
        "set_many",
        (("redis.call('HINCRBY', epoch_record, 's', #users) - #users", "0"),),
    ),
    Mutant(
        "set_many leaves the TTL",
        "merged_call",
        "set_many",
        (("redis.call('PERSIST', header)", ""),),
    ),
    Mutant(
        "set_many does not schedule a flush",
        "merged_call",
        "set_many",
        (("redis.call('ZADD', due, due_time(at, delay_ms), item)", ""),),
    ),
    Mutant(
        "set_many does not record the dirty time",
        "merged_call",
        "set_many",
        (("redis.call('ZADD', since, 'NX', at, item)", ""),),
    ),
    Mutant(
        "set_many removes the TTL without a change",
        "merged_call_of_uncached_users",
        "set_many",
        (("if pending and not scheduled then", "if not scheduled then"),),
    ),
    # probe
    Mutant(
        "probe ignores pending changes",
        "miss_and_last_unlike",
        "probe",
        (("if call('EXISTS', KEYS[n]) == 1 then", "if false then"),),
    ),
    Mutant(
        "probe in a closed shard",
        "miss_after_the_record_moved_on",
        "probe",
        (("if call('HGET', KEYS[n], 'e') ~= epoch then", "if false then"),),
    ),
    # load
    Mutant(
        "fill recounts a header that lacks likers",
        "user_load_during_flush sparse",
        "fill",
        (("if cached and full == '1' then", "if cached then"),),
    ),
    Mutant(
        "fill counts removed likes",
        "background_load_and_likes",
        "fill",
        (("if all[i + 1] == '1' and all[i]", "if all[i]"),),
    ),
    Mutant("begin in a closed shard", "epoch_record_lost", "begin", ((REFUSAL, ""),)),
    Mutant("begin on another server", "another_server", "begin", ((ELSEWHERE, "if false then"),)),
    Mutant(
        "begin a load of an item that is gone",
        "tombstoned",
        "begin",
        (("if cached[3] == '2' then return {'GONE'} end", ""),),
    ),
    Mutant(
        "begin does not schedule a stranded journal",
        "drain_dies",
        "begin",
        (("redis.call('ZADD', due, 'NX', now() + delay_ms, item)", ""),),
    ),
    Mutant("fill in a closed shard", "late_opener sparse", "fill", ((REFUSAL, ""),)),
    Mutant(
        "fill a tombstone over a journal",
        "created_late_and_lost",
        "fill",
        (("if not clean then return {'DIRTY'} end -- the flush", "-- the flush"),),
    ),
    Mutant(
        "fill a tombstone over a header",
        "created_late",
        "fill",
        (("if cached and field == '#' then return {'REFUSED'} end", ""),),
    ),
    Mutant(
        "begin keeps a header of an older epoch",
        "epoch_record_lost",
        "begin",
        (
            (
                "if cached[1] and cached[1] ~= epoch then redis.call('UNLINK', header) cached = {} end",
                "",
            ),
        ),
    ),
    Mutant(
        "begin issues a user token without a header",
        "last_unlike",
        "begin",
        (("fields = {'#'}", ""),),
    ),
    Mutant(
        "a load over a journal",
        "header_lost",
        "begin+fill",
        (("if redis.call('HLEN', journal) > 0 then", "if false then"), (DIRTY, "if field")),
    ),
    Mutant("fill over a journal", "header_lost", "fill", ((DIRTY, "if field"),)),
    Mutant(
        "fill without its token",
        "last_unlike",
        "fill",
        (("if stored[n] == presented then", "if true then"),),
    ),
    Mutant(
        "a single-user load creates a header",
        "forgotten sparse",
        "fill",
        (("if field ~= '#' then return {'REFUSED'} end", ""),),
    ),
    Mutant(
        "fill overwrites",
        "last_unlike",
        "fill",
        (("'HSETNX', header, states[i]", "'HSET', header, states[i]"),),
    ),
    Mutant(
        "fill marks a partial load as full",
        "two_users sparse",
        "fill",
        (("if full == '1' then", "if true then"),),
    ),
    Mutant(
        "a filled header never expires",
        "last_unlike",
        "fill",
        (("redis.call('PEXPIRE', header, ttl_ms)", ""),),
    ),
    # flush
    Mutant("claim in a closed shard", "epoch_record_lost", "claim", ((REFUSAL, ""),)),
    Mutant("claim on another server", "another_server", "claim", ((ELSEWHERE, "if false then"),)),
    Mutant(
        "claim postpones unread items",
        "more_than_a_batch",
        "claim",
        (("if whole == 1 or taken > 0 then", "if true then"),),
    ),
    Mutant(
        "claim without a new fence",
        "flushers_part_by_part",
        "claim",
        (
            (
                "redis.call('HINCRBY', epoch_record, 'f', 1)",
                "tonumber(redis.call('HGET', epoch_record, 'f'))",
            ),
        ),
    ),
    Mutant(
        "claim marks a partial read as whole",
        "flushers_part_by_part",
        "claim",
        (("return 0, found", "return 1, found"),),
    ),
    Mutant(
        "ack keeps the token of the header",
        "last_unlike",
        "ack",
        (("redis.call('HDEL', tokens, '#')", ""),),
    ),
    Mutant(
        "ack keeps the tokens of the users",
        "user_load_during_flush sparse",
        "ack",
        (("  redis.call('HDEL', tokens, unpack(users))\n", ""),),
    ),
    Mutant(
        "ack removes newer entries",
        "back_and_forth",
        "ack",
        (("if stored[n] == entries[first + n][2] then", "if true then"),),
    ),
    Mutant(
        "ack treats a dirty item as clean",
        "back_and_forth",
        "ack",
        (("if left > 0 then", "if false then"),),
    ),
    Mutant(
        "ack sets no TTL",
        "back_and_forth",
        "ack",
        (("redis.call('PEXPIRE', header, ttl_ms)", ""),),
    ),
    Mutant(
        "ack of an orphan drops later changes",
        "deleted",
        "ack",
        (("if gone == '1' and left == 0 then", "if gone == '1' then"),),
    ),
    Mutant("ack in a closed shard", "tombstoned_and_reopened", "ack", ((REFUSAL, ""),)),
    Mutant(
        "ack of an orphan keeps its header",
        "deleted_in_sql",
        "ack",
        (("if gone == '1' then redis.call('UNLINK', header, tokens) end", ""),),
    ),
    Mutant(
        "ack does not update the backlog age",
        "always_busy",
        "ack",
        (("if claimed_ms ~= '' then redis.call('ZADD', since, 'XX', claimed_ms, item) end", ""),),
    ),
    Mutant(
        "ack takes a tombstone for an old header",
        "tombstoned",
        "ack",
        (("if cached[2] then return 0, 0 end", ""),),
    ),
    Mutant(
        "ack keeps a header that is too old",
        "sql_change_visible_after_max_age",
        "ack",
        (("cached[1] and at - cached[1] < tonumber(max_age_ms)", "true"),),
    ),
    # open
    Mutant(
        "open overwrites a newer epoch record",
        "overtaken_opener",
        "open",
        (("if current ~= seen then", "if false then"),),
    ),
    Mutant(
        "fill ignores the epoch of its snapshot",
        "late_opener sparse",
        "fill",
        (("local epoch, token, field = ARGV[1]", OWN_EPOCH),),
    ),
    Mutant(
        "look ignores a changed server",
        "fails_over_unseen",
        "look",
        (("if server_changed(server) then", "if false then"),),
    ),
    # Eviction, invalidation and deletion
    Mutant(
        "evict removes metadata fields",
        "evicted_blindly",
        "evict",
        (("ARGV[i]:sub(1, 1) ~= '#' and ", ""),),
    ),
    Mutant("forget in a closed shard", "tombstoned_and_reopened", "forget", ((REFUSAL, ""),)),
    Mutant("inspect in a closed shard", "epoch_record_lost", "inspect", ((REFUSAL, ""),)),
    Mutant(
        "evict keeps a header full",
        "evicted",
        "evict",
        (("redis.call('HDEL', header, '#full')", ""),),
    ),
    Mutant(
        "evict takes pending changes",
        "evicted",
        "evict",
        ((" and redis.call('HEXISTS', journal, ARGV[i]) == 0", ""),),
    ),
    Mutant(
        "invalidate keeps the tokens",
        "written_in_sql",
        "invalidate",
        (("redis.call('UNLINK', header, tokens)", "redis.call('UNLINK', header)"),),
    ),
    Mutant(
        "forget keeps the tokens",
        "forgotten",
        "forget",
        ((DELETE_ITEM_KEYS, "redis.call('UNLINK', header, journal)"),),
    ),
    Mutant(
        "forget keeps the journal",
        "forgotten",
        "forget",
        ((DELETE_ITEM_KEYS, "redis.call('UNLINK', header, tokens)"),),
    ),
    # Popular items
    Mutant(
        "pack_begin on a tombstone",
        "packing_and_deletion sparse",
        "pack_begin",
        (("if not cached[2] then", "if false then"),),
    ),
    Mutant(
        "pack_begin revives a header of an older epoch",
        "packing_an_older_header sparse",
        "pack_begin",
        (("cached[1] ~= epoch and cached[1] ~= epoch .. 'p'", "false"),),
    ),
    Mutant(
        "pack_begin leaves the header readable as an ordinary one",
        "packing_and_like sparse",
        "pack_begin",
        (("'#e', epoch .. 'p', ", ""),),
    ),
    Mutant("pack after an eviction", "packing_and_unlike sparse", "pack", ((PIECE, "false"),)),
    Mutant(
        "pack after an invalidation",
        "packing_and_direct_write sparse",
        "pack",
        ((PIECE, "not redis.call('HGET', header, '#n')"),),
    ),
    Mutant("pack after a deletion", "packing_and_deletion sparse", "pack", ((PIECE, "false"),)),
    Mutant(
        "pack under another load's token",
        "packing_twice sparse",
        "pack",
        ((PIECE, "not (redis.call('HGET', header, '#full') or ''):find(' ' .. first)"),),
    ),
    Mutant(
        "pack after a failover has lost a piece",
        "packing_over_old_buckets sparse",
        "pack",
        ((PIECE, "not (redis.call('HGET', header, '#full') or ''):find(token)"),),
    ),
    Mutant(
        "pack completes the header early",
        "packing_over_old_buckets sparse",
        "pack",
        (("stored < buckets", "false"),),
    ),
    Mutant(
        "evict lets a load go on",
        "packing_and_like sparse",
        "evict",
        (("if complete and room >= 0 then", "if full then"),),
    ),
    Mutant(
        "evict skips the buckets",
        "packed_and_changed sparse",
        "evict",
        (("if complete or (", "if false and ("),),
    ),
    Mutant(
        "evict loses a like",
        "packed_and_changed sparse",
        "evict",
        (("state == '1' and not first", "false"),),
    ),
    Mutant(
        "evict loses an unlike",
        "packed_and_changed sparse",
        "evict",
        (("state == '0' and first", "false"),),
    ),
    Mutant(
        "evict takes a loading header for complete",
        "packing_and_unlike sparse",
        "evict",
        (("full and full:find('^packed ')", "full room = room or 0"),),
    ),
    Mutant(
        "a bucket overrides a user's field",
        "packed_and_changed sparse",
        "read",
        (("if not cached[3 + n] then", "if true then"),),
    ),
    Mutant(
        "unfinished buckets are used",
        "packing_over_old_buckets sparse",
        "read",
        (("'^packed (%d+)'", "' ([1-9])'"),),
    ),
    Mutant(
        "a loading header counts as full",
        "packing_and_lookups sparse",
        "set",
        (("epoch, false", "epoch, cached[3]"),),
    ),
    Mutant(
        "set ignores the buckets",
        "packed_and_changed sparse",
        "set",
        (("if cached[1] == epoch .. 'p' then", "cached[1] = cached[1] and epoch if false then"),),
    ),
    Mutant(
        "set_many ignores the buckets",
        "packed_and_changed sparse",
        "set_many",
        (("then resolve_packed(header, cached, epoch, users)", "then cached[1] = epoch"),),
    ),
    Mutant(
        "read ignores the buckets",
        "packed_and_changed sparse",
        "read",
        (("resolve_packed(keys[n], cached, epoch, users)", "cached[1] = epoch"),),
    ),
    Mutant(
        "read uses a header of an older epoch",
        "packing_an_older_header sparse",
        "read",
        (("if cached[1] ~= epoch then", "if not cached[1] then"),),
    ),
    Mutant(
        "read treats uncached as not liked",
        "packing_and_lookups sparse",
        "read",
        (("known and count or", "count or"),),
    ),
    Mutant(
        "fill uses one user's token for another",
        "batched_lookup sparse",
        "fill",
        (("valid['#'] or valid[states[i]]", "true"),),
    ),
    Mutant(
        "fill goes on without a valid token", "last_unlike", "fill", (("not next(valid)", "false"),)
    ),
    Mutant(
        "fill keeps the tombstone of a new item",
        "created_late",
        "fill",
        (("if tombstone then", "if false then"),),
    ),
    Mutant(
        "read gives every user the same answer",
        "packing_and_lookups sparse",
        "read",
        (("(cached[at] or cached[3] and '0') ~= '0'", "false"),),
    ),
    Mutant(
        "ack weakens the tombstone of a deletion", "tombstoned", "ack", (("cached[2] or 1", "1"),)
    ),
    # SQL
    Mutant("SQL takes any epoch", "emptied_twice", model=AnyEpoch),
    Mutant("SQL takes any fence", "flushers_part_by_part", model=AnyFence),
    Mutant("an audit reads under any fence", "lost_reply_of_inspect", model=AnyFence),
    Mutant("SQL takes any version", "fails_over", model=AnyVersion),
    Mutant("a failover undoes what was committed", "committed_and_failed_over", model=AnyVersion),
    Mutant(
        "SQL advances the version after a partial batch", "flushers_part_by_part", model=PartsCount
    ),
    Mutant("SQL counts changes, not rows", "flushers_part_by_part", model=ChangesCount),
    Mutant("SQL raises the epoch unconditionally", "overtaken_in_sql", model=UnconditionalRaise),
    Mutant("SQL does not raise the epoch", "emptied_twice", model=EpochStays),
]


# Conditions that need no mutant, each with the reason

NO_GUARD = {
    **dict.fromkeys(
        [
            ("set", "if pending then return {'SAME', tonumber(count), pending} end"),
            ("set", "if state == want then return {'SAME', tonumber(count), version} end"),
            (
                "set_many",
                "local entry = versions[user] or covering_entry(epoch_record, journal, item, user, reads_row)",
            ),
            ("set_many", "answers[n] = {'SAME', count, entry or record(user, want, n)}"),
        ],
        "calls that change nothing; test_dead_letters.py and test_flush_batches.py have the controls",
    ),
    ("claim", "local last = redis.call('HGET', epoch_record, 's') or 0"): "a default value",
    (
        "ack",
        "if ok then reply[2 * n], reply[2 * n + 1] = left, fields else failure = left.err or left end",
    ): "formats a reply",
    ("ack", "return failure and redis.error_reply(failure) or reply"): "formats a reply",
    (
        "ack",
        "if #clean > 0 then redis.call('ZREM', due, unpack(clean)) redis.call('ZREM', since, unpack(clean)) end",
    ): "ZREM needs at least one member",
    (
        "read",
        "local epoch, users = epochs[n] or epochs[1], readers[n] or readers[1]",
    ): "a default value",
    **dict.fromkeys(
        [
            ("ack", "local extra = cached[3] or 0 -- These fields do not count towards pairs_max."),
            (
                "begin",
                "if redis.call('HLEN', tokens) > 10000 then redis.call('UNLINK', tokens) end",
            ),
            (
                "evict",
                "if buckets then redis.call('HSET', header, '#room', room, '#extra', buckets) end",
            ),
            ("fill", "if field ~= '#' then redis.call('HDEL', tokens, unpack(fields)) end"),
            ("fill", "return {'FILLED', redis.call('HLEN', header) - (meta[3] or 0)}"),
            ("pack_begin", "local buckets = tonumber(cached[4]) or 0"),
            ("reserve", "if bytes == 0 then redis.call('HDEL', reservations, item) end"),
            ("reserve", "if holder ~= token and tonumber(held_until) > at then return 'BUSY' end"),
            (
                "reserve",
                "if total - before + bytes > limit and bytes > tonumber(before) then return 'NOROOM' end",
            ),
            (
                "reserve",
                "local entry = redis.call('HGET', reservations, item) or '0 0 -'",
            ),
            (
                "reserve",
                "local at, total = now(), tonumber(redis.call('HGET', reservations, '#') or 0) -- '#' is the total.",
            ),
        ],
        "memory accounting; see test_popular.py",
    ),
    **dict.fromkeys(
        [
            (
                "begin",
                "if cached[1] == epoch .. 'p' then cached[1] = epoch end -- The header is packed.",
            ),
            (
                "begin",
                "issued[n] = issued[n] or token -- Concurrent loads share a token, so that one of them succeeds.",
            ),
            ("fill", "if field ~= '#' then"),
            (
                "fill",
                "if tombstone and count == '' then return {'GONE'} end -- Another load had the same result.",
            ),
            (
                "pack_begin",
                "if cached[3] and (cached[1] == epoch or cached[3]:find('^packed ')) then return {'COMPLETE'} end",
            ),
            ("read", "local known = cached[3 + n] or cached[3] or users[n] == '#'"),
        ],
        "avoids a needless load or retry",
    ),
    **dict.fromkeys(
        [
            ("inspect", "cached = states[1] == epoch and redis.call('HGETALL', header) or {}"),
            ("inspect", "if states[1] == epoch .. 'p' then"),
            (
                "inspect",
                "if states[3 + n] then cached[#cached + 1], cached[#cached + 2] = user, states[3 + n] end",
            ),
        ],
        "selects what an audit compares; see test_popular.py",
    ),
    **dict.fromkeys(
        [("evict", "if not bucket then return end")],
        "an unfinished load has not written every bucket",
    ),
    ("ack", "local committed = redis.call('HGET', epoch_record, 'c') or 0"): "a default value",
    (
        "ack",
        "if tonumber(fence) > tonumber(committed) then redis.call('HSET', epoch_record, 'c', fence) end",
    ): "restore detection, whose control is in test_recovery.py",
    (
        "look",
        "local complete = record[1] and record[2] and record[3] and record[4]",
    ): "formats a reply",
    (
        "look",
        "local policy = type(memory) == 'string' and memory:match('maxmemory_policy:([%w-]+)') or ''",
    ): "formats a reply",
    (
        "look",
        "return {record[1] or '', complete and record[2] or '', server, policy, "
        "record[5] or '1', tonumber(record[6]) or 0}",
    ): "formats a reply",
    ("open", "local current = redis.call('HGET', epoch_record, 'e') or ''"): "formats a value",
    (
        "set",
        "count = string.format('%d', math.max(0, count + (want == '1' and 1 or -1)))",
    ): "computes the new count",
    (
        "set",
        "if not scheduled then",
    ): "an optimization; each write in the block has a mutant",
    ("begin", "if not cached[2] then"): "both branches have mutants",
    (
        "set_many",
        "if not cached[2] then return {{'COLD'}} end",
    ): "an early exit",
    (
        "set_many",
        "count = math.max(0, count + (want == '1' and 1 or -1))",
    ): "computes the new count",
    ("set_many", "if #journal_args > 0 then"): "HSET needs at least one field",
    ("fill", "if count == '' then"): "both branches have mutants",
    ("fill", "if not cached then"): "both branches have mutants",
    ("inspect", "local listed = redis.call('ZSCORE', due, item) and 1 or 0"): "formats a reply",
    (
        "inspect",
        "if listed == 0 and #pending > 0 then redis.call('ZADD', due, now(), item) end",
    ): "recovers from a lost due list; see test_audit.py",
    (
        "due",
        "if #items < limit then",
    ): "a bound; an early flush is harmless",
    ("due", "local wait_ms = later[2] and later[2] - at or -1"): "how long to sleep",
    (
        "claim",
        "if redis.call('HLEN', journal) <= left then return 1, redis.call('HGETALL', journal) end",
    ): "a bound; the flag for partial reads has a mutant",
    ("claim", "while #found == 0 and left > 0 do"): "a bound",
    ("claim", "if cursor == '0' then break end"): "a bound",
    (
        "ack",
        "if #done > 0 then left = left - redis.call('HDEL', journal, unpack(done)) end",
    ): "HDEL needs at least one field",
}


def branches() -> list[tuple[str, str]]:
    """Return (script, line) for every line with a condition."""
    found = []
    for field in fields(SCRIPTS):
        packages = [resources.files(f"fencepost.{part}") for part in ("likes", "journal")]
        files = [package.joinpath("lua", f"{field.name}.lua") for package in packages]
        (text,) = [file.read_text("utf-8") for file in files if file.is_file()]
        lines = [line.strip() for line in text.splitlines()]
        conditions = [line for line in lines if re.search(r"\b(if|and|or)\b", line.split("--")[0])]
        found += [(field.name, line) for line in conditions]
    return found


def cut_by(verb: str, cuts: Sequence[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the conditions that a mutant changes."""
    verbs = set(verb.split("+")) if verb else set()
    scripts = without(verb, *cuts) if verb else SCRIPTS
    left = {
        (verb, line.strip()) for verb in verbs for line in getattr(scripts, verb).plain.splitlines()
    }
    return {(verb, line) for verb, line in branches() if verb in verbs and (verb, line) not in left}
