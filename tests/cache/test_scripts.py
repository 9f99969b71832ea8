"""Each cache script on a real server: its reply, and the entry, TTL and lease that it leaves."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

import pytest

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost._core.script import Call
from fencepost.cache import scripts as s
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.scripts import SCRIPTS, Scripts, Wait, Won
from fencepost.errors import ServerError
from support.explore import mutate
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.worlds.cache import make_context, packed, unpacked

OLD, CURRENT, OTHER = "OLD".ljust(22, "_"), "CURRENT".ljust(22, "_"), "OTHER".ljust(22, "_")
NONE = "-" * 19
REMEMBER = 60_000


def rev(number: int) -> str:
    return f"{number:019d}"


class Key:
    """Calls the scripts for one cache key."""

    def __init__(self, client: Client, ctx: CacheContext) -> None:
        self.client = client
        self.scripts = ctx.scripts
        self.keys = ctx.keys("k")

    def run(self, call: Call[Any]) -> Any:
        return run_sync(self.client.port.run(call))

    def claim(self, token: str, seen: str = "", lease_ms: Any = 5_000) -> Any:
        keys = (self.keys.entry, self.keys.lease, self.keys.intents)
        return self.run(self.scripts.claim((*keys, self.keys.journal), (token, seen, lease_ms)))

    def publish(
        self,
        token: str,
        value: Any = "v",
        ttl_ms: Any = 60_000,
        revision: int | None = None,
        seen: str = "",
    ) -> Any:
        entry = packed(value, key="k", token=token, revision=revision)
        words = (token, NONE if revision is None else rev(revision), entry, ttl_ms, REMEMBER, seen)
        return self.run(self.scripts.publish(self.keys.all[:3], words))

    def set(self, value: Any, revision: int | None = None, ttl_ms: Any = 60_000) -> Any:
        entry = packed(value, key="k", token=OTHER, revision=revision)
        words = (OTHER, NONE if revision is None else rev(revision), entry, ttl_ms, REMEMBER)
        return self.run(self.scripts.set(self.keys.all, words))

    def invalidate(self, revision: int | None = None, soft: bool = False) -> Any:
        words = (NONE if revision is None else rev(revision), REMEMBER, int(soft), OTHER)
        return self.run(self.scripts.invalidate((*self.keys.all, self.keys.journal), words))

    def renew(self, token: str, lease_ms: Any = 5_000, seen: str = "") -> Any:
        keys = (self.keys.entry, self.keys.lease, self.keys.meta)
        return self.run(self.scripts.renew(keys, (token, lease_ms, seen)))

    def release(self, token: str) -> Any:
        return self.run(self.scripts.release((self.keys.lease,), (token,)))

    def begin(self, token: str, intent_ms: Any = 5_000) -> Any:
        return self.run(self.scripts.write_begin(self.keys.all, (token, intent_ms, REMEMBER)))

    def end(
        self, token: str, value: Any = "w", revision: int | None = None, ttl_ms: Any = 60_000
    ) -> Any:
        entry = b"" if value is None else packed(value, key="k", token=token, revision=revision)
        words = (token, NONE if revision is None else rev(revision), entry, ttl_ms, REMEMBER)
        return self.run(self.scripts.write_end(self.keys.all, words))

    def touch(self, seen: str, ttl_ms: Any = 90_000) -> Any:
        keys = (self.keys.entry, self.keys.intents)
        return self.run(self.scripts.touch(keys, (seen, "1234567890123", ttl_ms)))

    def unchanged_for(self) -> float:
        return self.run(self.scripts.unchanged_for((self.keys.meta,), (REMEMBER,)))

    def record_clear(self) -> Any:
        return self.run(
            self.scripts.record_clear((self.keys.entry, self.keys.meta), (REMEMBER, ""))
        )

    def expire_as_tag(self) -> Any:
        return self.run(
            self.scripts.expire_tag((self.keys.entry, self.keys.meta), (REMEMBER, "", ""))
        )

    # -- stored state

    def command(self, *words: Any) -> Any:
        return self.client.command(*words)

    @property
    def value(self) -> Any:
        stored = unpacked(self.command("GET", self.keys.entry), "k")
        return None if stored is None else stored.value

    @property
    def ttl_left(self) -> int:
        return int(self.command("PTTL", self.keys.entry))

    @property
    def lease(self) -> str | None:
        raw = self.command("GET", self.keys.lease)
        return None if raw is None else raw.decode()

    def everything(self) -> tuple[Any, ...]:
        return (
            self.command("GET", self.keys.entry),
            self.command("GET", self.keys.lease),
            self.command("HGETALL", self.keys.meta),
            self.command("HGETALL", self.keys.intents),
        )

    def expire_lease(self) -> None:
        self.command("DEL", self.keys.lease)


@pytest.fixture(scope="module", params=["valkey", "redis"])
def client(request: pytest.FixtureRequest, server_url: str) -> Iterator[Client]:
    """Yield a client for Redis and for Valkey, whose Lua engines differ."""
    if request.param == "valkey":
        with Client.from_url(server_url) as client:
            yield client
        return
    require("redis", find_binary("redis") is not None)
    with ServerProcess("redis") as server, Client.from_url(server.url) as client:
        yield client


@pytest.fixture
def key(client: Client, namespace: str) -> Key:
    return Key(client, make_context(namespace))


def with_scripts(client: Client, namespace: str, scripts: Scripts) -> Key:
    return Key(client, make_context(namespace, scripts=scripts))


# -- publication


def test_owner_publishes(key: Key) -> None:
    assert key.claim(CURRENT) == s.Won()
    assert key.lease == CURRENT
    assert key.publish(CURRENT, "new", 60_000) == s.Published()
    assert key.value == "new"
    assert 50_000 < key.ttl_left <= 60_000
    assert key.lease is None


def test_resent_publication_is_idempotent(key: Key) -> None:
    key.claim(CURRENT)
    key.publish(CURRENT, "new", 60_000)
    assert key.publish(CURRENT, "new", 60_000) == s.Published()
    assert key.claim(OTHER, seen=CURRENT) == s.Won()
    assert key.publish(CURRENT, "new") == s.Published()
    assert key.lease == OTHER


# -- expired lease without a successor


def test_expired_owner_is_rejected_without_a_successor(key: Key) -> None:
    key.claim(OLD)
    key.expire_lease()
    assert key.publish(OLD, "old") == s.Rejected("expired")
    assert key.value is None
    assert key.lease is None


def test_rejected_publication_keeps_the_entry_and_its_ttl(key: Key) -> None:
    key.set("before", ttl_ms=90_000)
    key.claim(OLD, seen=OTHER)
    key.expire_lease()
    assert key.publish(OLD, "old", 1_000, seen=OTHER) == s.Rejected("expired")
    assert key.value == "before"
    assert key.ttl_left > 60_000


# -- wrong token


def test_wrong_token_under_a_live_lease(key: Key) -> None:
    key.set("before", ttl_ms=90_000)
    key.claim(CURRENT, seen=OTHER)
    assert key.publish(OLD, "old", 1_000, seen=OTHER) == s.Rejected("successor")
    assert key.value == "before"
    assert key.ttl_left > 60_000
    assert key.lease == CURRENT
    assert key.publish(CURRENT, "new", 60_000) == s.Published()
    assert key.value == "new"
    assert key.ttl_left <= 60_000


def test_token_prefix_does_not_match_the_owner(key: Key) -> None:
    key.claim(CURRENT)
    for stranger in (CURRENT[:-1] + "x", CURRENT[:21]):
        assert key.renew(stranger if len(stranger) == 22 else stranger + "y") == s.Lost("successor")
    assert key.lease == CURRENT


# -- paused owner

UNCONDITIONAL = mutate(SCRIPTS, "publish", "writing or older or owner ~= token", "false")


def paused(key: Key) -> tuple[Any, Any]:
    """Let OLD lose its lease, let CURRENT publish, and then let OLD resume."""
    key.claim(OLD)
    key.expire_lease()
    assert key.claim(CURRENT) == s.Won()
    return key.publish(CURRENT, "new", 60_000), key.publish(OLD, "old", 1_000)


def test_old_resumes_after_current_has_published(key: Key) -> None:
    assert paused(key) == (s.Published(), s.Rejected("successor"))
    assert key.renew(OLD) == s.Lost("successor")
    assert key.value == "new"
    assert key.ttl_left > 50_000
    assert key.lease is None


def test_old_resumes_while_current_loads(key: Key) -> None:
    key.claim(OLD)
    key.expire_lease()
    key.claim(CURRENT)
    assert key.publish(OLD, "old") == s.Rejected("successor")
    assert key.value is None
    assert key.lease == CURRENT
    assert key.publish(CURRENT, "new") == s.Published()
    assert key.value == "new"


def test_unconditional_write_brings_the_old_value_back(client: Client, namespace: str) -> None:
    """This negative control behaves like a cache that locks the refresh and then runs SET."""
    key = with_scripts(client, namespace, UNCONDITIONAL)
    assert paused(key) == (s.Published(), s.Published())
    assert key.value == "old"


# -- invalid TTL

BAD_TTLS = [0, -1, "1.5", "nan", "inf", "", "x", 2**63, "1e3", "01", " 1", "+1", 10**15]


@pytest.mark.rotate("client", "verb")
@pytest.mark.parametrize("ttl_ms", BAD_TTLS)
@pytest.mark.parametrize("verb", ["publish", "set", "end", "claim", "renew", "begin", "touch"])
def test_invalid_ttl_changes_nothing(key: Key, verb: str, ttl_ms: Any) -> None:
    key.set("before")
    key.claim(CURRENT, seen=OTHER)
    before = key.everything()
    calls = {
        "publish": lambda: key.publish(CURRENT, "new", ttl_ms),
        "set": lambda: key.set("new", ttl_ms=ttl_ms),
        "end": lambda: key.end(CURRENT, "new", ttl_ms=ttl_ms),
        "claim": lambda: key.claim(OLD, lease_ms=ttl_ms),
        "renew": lambda: key.renew(CURRENT, ttl_ms),
        "begin": lambda: key.begin(OLD, ttl_ms),
        "touch": lambda: key.touch(OTHER, ttl_ms),
    }
    with pytest.raises(ServerError, match="positive integer"):
        calls[verb]()
    assert key.everything() == before
    assert key.value == "before"
    assert key.ttl_left > 50_000
    assert key.lease == CURRENT


# -- claim


def test_claim_returns_a_newly_published_entry(key: Key) -> None:
    key.set("new")
    answer = key.claim(CURRENT, seen="")
    assert isinstance(answer, s.Value)
    assert unpacked(answer.entry, "k").value == "new"  # type: ignore[union-attr]
    assert key.lease is None


def test_claim_waits_for_the_owner(key: Key) -> None:
    key.claim(OLD, lease_ms=5_000)
    answer = key.claim(CURRENT)
    assert isinstance(answer, s.Wait)
    assert 0 < answer.left_ms <= 5_000
    assert answer.owner == OLD
    assert key.lease == OLD


def test_repeated_claim_is_won(key: Key) -> None:
    assert key.claim(CURRENT) == s.Won()
    assert key.claim(CURRENT) == s.Won()


def test_lease_claimed_during_a_write_never_publishes(key: Key) -> None:
    key.begin(OTHER)
    assert key.claim(CURRENT) == s.Won()
    assert key.renew(CURRENT) == s.Renewed()
    assert key.publish(CURRENT, "read before the save") == s.Rejected("writing")
    assert key.value is None
    assert key.lease is None


# -- renew and release


def test_renew_never_recreates_a_lease(key: Key) -> None:
    assert key.renew(CURRENT) == s.Lost("expired")
    assert key.lease is None
    key.claim(CURRENT, lease_ms=1_000)
    assert key.renew(CURRENT, 9_000) == s.Renewed()
    assert key.command("PTTL", key.keys.lease) > 5_000
    assert key.renew(OTHER) == s.Lost("successor")
    key.invalidate()
    assert key.renew(CURRENT) == s.Lost("invalidated")


def test_release_requires_the_owners_token(key: Key) -> None:
    key.claim(CURRENT)
    assert key.release(OTHER) == s.Lost()
    assert key.lease == CURRENT
    assert key.release(CURRENT) == s.Released()
    assert key.release(CURRENT) == s.Lost()
    assert key.claim(OTHER) == s.Won()


# -- invalidate and set


@pytest.mark.parametrize("soft", [False, True])
def test_invalidate_revokes_the_lease(key: Key, soft: bool) -> None:
    key.set("before")
    key.claim(OLD, seen=OTHER)
    assert key.invalidate(soft=soft) == s.Invalidated()
    assert key.lease is None
    assert key.publish(OLD, "old") == s.Rejected("invalidated")
    assert key.value == ("before" if soft else None)


def test_set_revokes_the_lease(key: Key) -> None:
    key.claim(OLD)
    assert key.set("new") == s.Published()
    assert key.publish(OLD, "old") == s.Rejected("invalidated")
    assert key.value == "new"


def test_each_revoked_load_gets_the_reason_invalidated(key: Key) -> None:
    tokens = [f"load{n}".ljust(22, "_") for n in range(4)]
    for token in tokens:
        assert key.claim(token) == s.Won()
        key.invalidate()
    assert [key.publish(token) for token in tokens] == [s.Rejected("invalidated")] * 4


def test_soft_invalidation_keeps_an_entry_that_is_not_fresh(key: Key) -> None:
    key.set("before")
    key.invalidate(soft=True)
    stored = unpacked(key.command("GET", key.keys.entry), "k")
    assert stored is not None
    assert (stored.value, stored.fresh_until) == ("before", 0)
    assert key.ttl_left > 50_000


def test_soft_invalidation_changes_the_token(key: Key) -> None:
    """Otherwise a concurrent ``touch`` could make the entry fresh again."""
    key.claim(CURRENT)
    key.publish(CURRENT, "before")
    key.invalidate(soft=True)
    assert key.touch(CURRENT) == s.Changed()


def test_soft_invalidation_without_an_entry_creates_no_key(key: Key) -> None:
    """SETRANGE on a missing key would create a string without a TTL."""
    key.invalidate(soft=True)
    assert key.everything()[0] is None
    key.command(
        "SET", key.keys.entry, "something of somebody else, as long as the head of an entry is"
    )
    key.invalidate(soft=True)
    assert key.everything()[0] is None


# -- revisions


def test_older_revision_never_replaces_a_newer(key: Key) -> None:
    key.set("new", revision=7)
    key.claim(CURRENT, seen=OTHER)
    assert key.publish(CURRENT, "old", revision=6) == s.Older(rev(7))
    assert key.value == "new"
    assert key.lease is None
    assert key.set("old", revision=6) == s.Older(rev(7))
    key.claim(CURRENT, seen=OTHER)
    assert key.publish(CURRENT, "same", revision=7) == s.Published()


def test_revision_is_compared_whoever_owns_the_lease(key: Key) -> None:
    key.set("new", revision=7)
    assert key.publish(OLD, "old", revision=6) == s.Older(rev(7))


@pytest.mark.parametrize(
    "how", ["invalidate", "around", "died writing", "set", "negative", "short"]
)
def test_revision_is_remembered_beyond_its_entry(key: Key, how: str) -> None:
    key.set("new", revision=7)
    older = 6
    match how:
        case "invalidate":
            key.invalidate()
        case "around":
            key.begin(OLD)
            key.end(OLD, None, ttl_ms=1)
        case "died writing":
            key.begin(OLD)
            key.command("DEL", key.keys.entry, key.keys.intents)  # Simulates expiry.
        case "set":
            assert key.set("plain") == s.Published()
            key.command("DEL", key.keys.entry)
        case "negative":
            key.claim(OLD, seen=OTHER)
            key.publish(OLD, None)
            key.command("DEL", key.keys.entry)
        case "short":
            key.claim(OLD, seen=OTHER)
            key.publish(OLD, "newer", 1_000, revision=8)
            key.command("DEL", key.keys.entry)
            older = 7  # The earlier floor would accept this.
    key.claim(CURRENT)
    assert isinstance(key.publish(CURRENT, "old", revision=older), s.Older)
    assert key.command("PTTL", key.keys.meta) > 50_000


def test_revision_floor_has_a_ttl(key: Key) -> None:
    key.claim(CURRENT)
    key.publish(CURRENT, "new", 1_000, revision=8)
    assert 50_000 < key.command("PTTL", key.keys.meta) <= REMEMBER


@pytest.mark.parametrize("foreign", [b"z" * 200, b"F1", b"9" * 100])
def test_foreign_bytes_are_not_read_as_a_revision(key: Key, foreign: bytes) -> None:
    key.command("SET", key.keys.entry, foreign, "PX", 60_000)
    key.invalidate()
    key.claim(CURRENT)
    assert key.publish(CURRENT, "v", revision=1) == s.Published()


def test_wrong_redis_type_is_not_an_entry(key: Key) -> None:
    key.command("RPUSH", key.keys.entry, "x")
    assert key.invalidate() == s.Invalidated()
    assert key.command("EXISTS", key.keys.entry) == 0
    key.command("RPUSH", key.keys.entry, "x")
    assert key.set("v") == s.Published()


# -- discard, touch, stamp


def test_discard_deletes_only_the_string_that_was_read(key: Key) -> None:
    def discard(head: bytes, size: int) -> Any:
        return key.run(SCRIPTS.discard((key.keys.entry,), (head, size)))

    assert discard(b"x", 1) == s.Changed()
    key.command("SET", key.keys.entry, b"garbage")
    assert discard(b"other!!", 7) == s.Changed()
    assert discard(b"garbage", 8) == s.Changed()
    assert discard(b"", -1) == s.Changed()
    assert discard(b"garbage", 7) == s.Discarded()
    key.command("RPUSH", key.keys.entry, "x")
    assert discard(b"garbage", 7) == s.Changed()
    assert discard(b"", -1) == s.Discarded()


def test_touch_requires_the_token_that_was_read(key: Key) -> None:
    assert key.touch(OTHER) == s.Changed()
    key.set("v")
    assert key.touch(OLD) == s.Changed()
    assert key.ttl_left <= 60_000
    assert key.touch(OTHER) == s.Touched()
    assert key.ttl_left > 60_000
    assert unpacked(key.command("GET", key.keys.entry), "k").fresh_until == 1234567890123  # type: ignore[union-attr]


def test_tag_version_is_created_once(key: Key) -> None:
    name = key.keys.entry + "stamp"

    def stamp(fresh: str, ttl_ms: int) -> str:
        return str(key.run(SCRIPTS.stamp((name, key.keys.meta), (fresh, ttl_ms))))

    assert stamp("first", 1_000) == "first"
    assert stamp("second", 90_000) == "first"
    assert key.command("PTTL", name) > 60_000
    stamp("third", 10)
    assert key.command("PTTL", name) > 60_000  # never shortened


# -- write intents


def test_single_writer_publishes(key: Key) -> None:
    assert key.begin(OLD) == s.Begun("alone")
    assert key.begin(OLD) == s.Begun("alone")  # a repeated request
    assert key.end(OLD, "saved") == s.Published()
    assert key.value == "saved"
    assert key.ttl_left > 50_000
    assert key.end(OLD, "saved") == s.Published()
    assert key.command("EXISTS", key.keys.intents) == 0


def test_overlapping_writers_remove_the_entry(key: Key) -> None:
    key.set("before")
    assert key.begin(OLD) == s.Begun("alone")
    assert key.begin(CURRENT) == s.Begun("shared")
    assert key.end(CURRENT, "current") == s.Forgotten()
    assert key.value is None
    assert key.end(OLD, "old") == s.Forgotten()
    assert key.value is None


def test_write_intent_shortens_the_ttl_of_the_entry(key: Key) -> None:
    key.set("before", ttl_ms=600_000)
    key.begin(OLD, 5_000)
    assert key.ttl_left <= 5_000
    assert 0 < key.command("PTTL", key.keys.intents) <= 5_000
    key.set("short", ttl_ms=100)
    key.begin(CURRENT, 5_000)
    assert key.ttl_left <= 100  # The TTL is never extended.


def test_entry_cannot_outlive_a_write_intent(key: Key) -> None:
    """The writer may still save and then crash."""
    key.set("before", ttl_ms=600_000)
    key.begin(OLD, 5_000)
    assert key.touch(OTHER) == s.Changed()
    assert key.ttl_left <= 5_000
    assert key.set("meanwhile", ttl_ms=600_000) == s.Published()
    assert (key.value, key.ttl_left <= 5_000) == ("meanwhile", True)
    key.set("short", ttl_ms=100)
    assert key.ttl_left <= 100


def test_write_with_an_outdated_revision_removes_the_entry(key: Key) -> None:
    key.set("new", revision=7)
    key.begin(OLD)
    assert key.end(OLD, "old", revision=6) == s.Forgotten()
    assert key.value is None


def test_invalidation_prevents_a_writer_from_publishing(key: Key) -> None:
    key.begin(OLD)
    key.invalidate()
    assert key.end(OLD, "old") == s.Forgotten()
    assert key.value is None


@pytest.mark.parametrize(
    "change", [Key.invalidate, Key.expire_as_tag, Key.record_clear, lambda key: key.set(None)]
)
def test_time_of_a_change_is_remembered(key: Key, change: Any) -> None:
    key.claim(OLD)
    key.publish(OLD)
    assert key.unchanged_for() == REMEMBER / 1000
    change(key)
    assert key.value is None
    assert 0 <= key.unchanged_for() < REMEMBER / 1000
    assert 0 < key.command("PTTL", key.keys.meta) <= REMEMBER


def test_key_counts_as_changing_until_its_writer_ends(key: Key) -> None:
    key.begin(OLD, intent_ms=600_000)
    key.invalidate()
    assert key.unchanged_for() < 0
    key.end(OLD)
    assert 0 <= key.unchanged_for() < REMEMBER / 1000


def test_block_outlives_an_invalidation_but_not_its_deadline(key: Key) -> None:
    intents, claim_keys = key.keys.intents, (key.keys.entry, key.keys.lease)
    claim = SCRIPTS.claim((*claim_keys, intents, key.keys.journal), (OLD, "", 5_000))
    key.run(SCRIPTS.block((intents,), ("!writer", 600)))
    key.invalidate()
    assert key.run(claim) == Wait(0, "")
    key.command("HSET", intents, "!writer", 1)  # Its writer crashed long ago.
    assert (key.run(claim), key.command("GET", key.keys.lease)) == (Won(), OLD.encode())


def test_join_starts_awaits_or_takes_a_load(key: Key) -> None:
    now = key.run(SCRIPTS.clock((key.keys.lease,), ()))
    header = f"{now - 10},{now};"

    def join(token, changed=now - 11, lease_ms=60_000):
        keys = (key.keys.lease, key.keys.entry)
        return key.run(SCRIPTS.join(keys, (header + token, changed, now - 1, lease_ms)))

    assert join("a") == join("a") == Won()
    assert join("b").owner == header + "a"
    key.command("SET", key.keys.entry, header + "value")
    assert join("b") == s.Value(f"{header}value".encode())
    assert join("b", changed=now - 10, lease_ms=0) == s.Lost()


def test_every_script_is_covered() -> None:
    assert {field.name for field in dataclasses.fields(SCRIPTS)} == {
        *("claim", "renew", "release", "publish", "invalidate", "set"),
        *("touch", "discard", "stamp", "write_begin", "write_end"),
        *("expire_tag", "record_clear", "unchanged_for", "block", "clock", "join"),
        *("announce_clear", "clear_ahead"),  # See engine/test_nested_clear.py.
        "retag",  # See explored/test_own_values.py.
    }
