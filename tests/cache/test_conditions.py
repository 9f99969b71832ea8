"""Conditions of the cache scripts, each with a mutant that its test must notice."""

import re
from typing import NamedTuple

import pytest

from fencepost._core.port import run_sync
from fencepost._core.script import load_script
from fencepost.cache.scripts import SCRIPTS, Won
from support.explore import with_mutants
from support.worlds.cache import packed

OLD, NEW = "old".ljust(22, "_"), "new".ljust(22, "_")
NO_REVISION = "-" * 19
REMEMBER_MS = 60_000


class Keys(NamedTuple):
    entry: str
    lease: str
    meta: str
    intents: str
    journal: str


@pytest.fixture
def keys(namespace):
    return Keys(*(f"{{{namespace}}}:{name}" for name in Keys._fields))


@pytest.fixture
def command(client):
    return client.command


@pytest.fixture
def run(client):
    return lambda script, keys, *args: run_sync(client.port.run(script(keys, args)))


@pytest.fixture
def invalidate(run, keys):
    def invalidate(mode="0", revision=NO_REVISION):
        run(SCRIPTS.invalidate, keys, revision, REMEMBER_MS, mode, NEW)

    return invalidate


def of_function(entry):
    return b"F2" + entry[2:]


def revision(number):
    return b"%019d" % number


# -- invalidate


@with_mutants(
    "invalidate",
    ("if busy or revision", "if revision"),
    ("'EXISTS', lease, intents, journal", "'EXISTS', intents, journal"),
    ("'EXISTS', lease, intents, journal", "'EXISTS', lease, journal"),
    ("'EXISTS', lease, intents, journal", "'EXISTS', lease, intents"),
    ("if busy and redis.call('EXISTS', journal) == 1 then", "if false then"),
)
def test_invalidation_notices_a_load_a_write_and_an_unsaved_value(command, keys, invalidate):
    command("SET", keys.lease, OLD)
    invalidate()
    assert not command("EXISTS", keys.lease)
    command("HSET", keys.intents, OLD, "alone")
    invalidate()
    assert command("HGET", keys.intents, OLD) == b"shared"
    command("DEL", keys.intents)
    command("SET", keys.entry, packed(1))
    command("HSET", keys.journal, "entry", packed(1))
    invalidate()
    assert command("EXISTS", keys.entry)


@with_mutants(
    "invalidate",
    " or revision:find('^%d')",
    " or (type(digit) == 'string' and digit:find('%d'))",
    ("'^F[12]'", "'^F1'"),
)
def test_invalidation_remembers_a_given_or_stored_revision(command, keys, invalidate):
    invalidate(revision=revision(5))
    assert command("HGET", keys.meta, "revision") == revision(5)
    command("SET", keys.entry, of_function(packed(1, revision=7)))
    invalidate()
    assert command("HGET", keys.meta, "revision") == revision(7)


@with_mutants("invalidate", "first > 1 and ARGV[4 + (first - 1) / 5] or ")
def test_each_entry_of_an_invalidation_has_its_own_revision(command, run, keys):
    others = Keys(*(f"{key}2" for key in keys))
    run(SCRIPTS.invalidate, (*keys, *others), revision(5), REMEMBER_MS, "0", NEW, revision(3))
    assert command("HGET", others.meta, "revision") == revision(3)


@with_mutants("invalidate", "not recorded or ")
def test_clear_renews_the_record_of_an_entry(command, keys, invalidate):
    command("HSET", keys.meta, "revision", revision(5))
    invalidate("0-unrecorded")
    assert command("PTTL", keys.meta) > 0


@with_mutants("invalidate", ", F2 = true", "F1 = true, ")
def test_soft_invalidation_keeps_both_kinds_of_entry(command, keys, invalidate):
    for entry in (packed(1), of_function(packed(1))):
        command("SET", keys.entry, entry)
        invalidate("1")
        assert command("GETRANGE", keys.entry, 2, 23) == NEW.encode()


@with_mutants(
    "invalidate",
    ("elseif spares and", "elseif false and"),
    ("elseif spares and", "elseif"),
    " and redis.pcall('GETRANGE', entry, 2, 23) == token",
)
def test_only_a_repeat_spares_the_callers_own_value(command, keys, invalidate):
    for mode, token, stays in [("2", NEW, True), ("2", OLD, False), ("0", NEW, False)]:
        command("SET", keys.entry, packed(1, token=token))
        invalidate(mode)
        assert command("EXISTS", keys.entry) == stays


# -- Blocks


@with_mutants(
    "invalidate",
    ("if block_seconds then", "if false then"),
    ("now, not busy)", "now, true)"),
    ("redis.call('PTTL', holder) < seconds * 1000", "false"),
)
def test_invalidation_blocks_an_entry_for_the_longest_time(command, keys, invalidate):
    for seconds in (60, 3600, 60):
        invalidate(f"0!{seconds}")
    assert command("TTL", keys.intents) > 60


@with_mutants(
    "block", ("if seconds == '0' then", "if false then"), ("ipairs(KEYS)", "ipairs({first})")
)
def test_block_of_several_keys_ends_with_zero_seconds(command, run, keys):
    holders = (keys.intents, keys.meta)
    run(SCRIPTS.block, holders, "!a", 60)
    assert command("EXISTS", *holders) == 2
    run(SCRIPTS.block, holders, "!a", 0)
    assert command("EXISTS", *holders) == 0


# -- Other scripts


@with_mutants("write_end", ("if value ~= '' and redis.pcall", "if redis.pcall"))
def test_write_without_a_value_removes_its_own_entry(command, run, keys):
    command("SET", keys.entry, packed(1, token=NEW))
    run(SCRIPTS.write_end, keys[:4], NEW, NO_REVISION, "", 60_000, REMEMBER_MS)
    assert not command("EXISTS", keys.entry)


@with_mutants("claim", ("math.max(23, #seen + 1)", "23"))
def test_claim_compares_the_whole_header_that_it_is_given(command, run, keys):
    command("SET", keys.entry, entry := packed(1))
    claim_keys = (keys.entry, keys.lease, keys.intents, keys.journal)
    assert isinstance(run(SCRIPTS.claim, claim_keys, NEW, entry[2:60], 5000), Won)


@with_mutants("retag", ("~= token then", "== '?' then"))
def test_retag_leaves_another_entry_alone(command, run, keys):
    command("SET", keys.entry, entry := packed(1, token=NEW))
    run(SCRIPTS.retag, (keys.entry,), OLD, 60, "xyz")
    assert command("GET", keys.entry) == entry


@with_mutants("expire_tag", "receipt ~= '' and ", ("if old then", "if false then"))
def test_only_an_invalidation_with_a_receipt_stores_one(command, run, keys):
    for receipt in (NEW, ""):
        command("SET", keys.entry, "version")
        run(SCRIPTS.expire_tag, (keys.entry, keys.meta), REMEMBER_MS, receipt, "")
        assert command("HEXISTS", keys.meta, "receipt") == bool(receipt)


@with_mutants("expire_tag", "soft_token ~= '' and ", ("if current then", "if false then"))
def test_only_a_soft_invalidation_keeps_the_start_length_and_ttl_of_a_version(command, run, keys):
    command("SET", keys.entry, OLD, "PX", 600_000)
    run(SCRIPTS.expire_tag, (keys.entry, keys.meta), REMEMBER_MS, "", NEW)
    assert re.fullmatch(rb"old_______~[0-9a-f]{11}", command("GET", keys.entry) or b"")
    assert command("PTTL", keys.entry) > 0
    assert command("HEXISTS", keys.meta, "changed")
    for soft_token in ("", NEW):
        run(SCRIPTS.expire_tag, (keys.entry, keys.meta), REMEMBER_MS, "", soft_token)
        assert not command("EXISTS", keys.entry)


@with_mutants(
    "expire_tag", ("current .. soft_token", "soft_token"), ("current .. soft_token", "current")
)
def test_soft_invalidation_repeats_no_version(command, run, keys):
    versions = set()
    for tokens in (["a", "b", "a"], ["c"]):  # A call is resent, and a failover loses all three.
        command("SET", keys.entry, OLD)
        for token in tokens:
            run(SCRIPTS.expire_tag, (keys.entry, keys.meta), REMEMBER_MS, "", token)
            versions.add(command("GET", keys.entry))
    assert len(versions) == 4


@with_mutants(
    "stamp",
    ("~= '~' then", "~= '?' then"),
    ("if is_blocked(meta) then", "if true then"),
    "current and current:sub(1, 11) .. '-----------' or ",
    ("if not current then redis", "if true then redis"),
)
def test_softly_invalidated_tag_gives_a_stale_version_during_a_block(command, run, keys):
    command("SET", keys.entry, marked := "old_______~0123456789a")
    assert run(SCRIPTS.stamp, (keys.entry, keys.meta), NEW, 5000) == marked
    run(SCRIPTS.block, (keys.meta,), "!writer", 600)
    assert run(SCRIPTS.stamp, (keys.entry, keys.meta), NEW, 5000) == "old_______~-----------"
    assert command("GET", keys.entry) == marked.encode()


@with_mutants(
    "clear_ahead",
    ("if not stays and redis", "if redis"),
    ("if is_ahead and not stays then", "if is_ahead then"),
    ("if is_ahead and not stays then", "if not stays then"),
    "header ~= '*' and ",
)
def test_clear_ahead_removes_only_an_entry_with_its_header(command, run, keys):
    command("SET", keys.entry, entry := packed(1))
    run(SCRIPTS.clear_ahead, keys, 5, REMEMBER_MS, "other")
    assert command("EXISTS", keys.entry)
    run(SCRIPTS.clear_ahead, keys, 5, REMEMBER_MS, entry[56:60])
    assert not command("EXISTS", keys.entry)
    command("SET", keys.entry, entry)
    run(SCRIPTS.clear_ahead, keys, "", REMEMBER_MS, "*")
    assert (command("EXISTS", keys.entry), command("HGET", keys.meta, "cleared")) == (0, b"5")


@with_mutants("discard_letter", " or record:match('^[^\\n]*') ~= version")
def test_discard_spares_a_newer_dead_letter(command, run, keys):
    discard = load_script("fencepost.operations", "discard_letter", int)
    command("HSET", keys.journal, "key", "2\nletter")
    assert [run(discard, (keys.journal,), "key", version) for version in "122"] == [0, 1, 0]
