"""The stored format and the header fast path."""

from __future__ import annotations

import contextlib
import random

import pytest

from fencepost._serialization.codec import Codec
from fencepost.cache.format import Header, Unreadable, decode, encode
from fencepost.cache.protocol.lookup import CachedHeader, Result
from support.worlds.cache import packed

CODEC: Codec[object] = Codec()
HEADER = Header("k", 1, 1, 1, False, "m", {"tag": "stamp"})
RAW = encode("t" * 22, "0" * 18 + "7", 10**12, HEADER, CODEC.encode({"a": [1, "b"]})[1])


def test_entry_is_read_back() -> None:
    stored = decode(RAW, "k", CODEC)
    assert stored.value == {"a": [1, "b"]}
    assert (stored.token, stored.revision, stored.fresh_until) == ("t" * 22, 7, 10**12)
    with pytest.raises(Unreadable, match="foreign"):
        decode(RAW, "another key", CODEC)


def test_non_ascii_token_is_corrupt() -> None:
    with pytest.raises(Unreadable, match="corrupt"):
        decode(RAW[:2] + b"\xff" * 22 + RAW[24:], "k", CODEC)


def test_damaged_entry_is_unreadable_or_fully_usable() -> None:
    rng = random.Random(1)
    for _ in range(20_000):
        damaged = bytearray(RAW)
        for _ in range(rng.randint(1, 3)):
            where = rng.randrange(len(damaged))
            damaged[where : where + rng.randint(0, 2)] = rng.randbytes(rng.randint(0, 2))
        with contextlib.suppress(Unreadable):
            stored = decode(bytes(damaged), "k", CODEC)
            assert Result.from_stored(stored, "hit", 0.0).to_entry("k").published


@pytest.mark.parametrize(
    "change",
    [
        {"token": "new"},
        {"revision": 3},
        {"fresh_until": 0},
        {"key": "m"},
        {"cost_ms": 11},
        {"stale_ms": 1},
        {"stamps": {"g": "s"}},
    ],
)
def test_cached_header_matches_only_the_same_fresh_entry(change):
    fields = {"fresh_until": 1_000_000, "cost_ms": 10}
    header, raw = CachedHeader(None), packed("v", **fields)
    assert not header.matches(raw, 0)
    header.update("k", raw, beta=1.0)
    assert header.snapshot.early_refresh_start == 1_000_000 - 400
    assert raw.removeprefix(header.snapshot.prefix) == CODEC.encode("v")[1]
    assert header.matches(raw, 0)
    assert not header.matches(raw, 1_000_000)
    assert not header.matches(packed("v", **fields | change), 0)


@pytest.mark.parametrize(
    "raw", [packed(None), packed("v", stamps={"g": "s"})], ids=["negative", "tagged"]
)
def test_negative_and_tagged_entries_never_match_a_copy(raw):
    header = CachedHeader(None)
    header.update("k", raw, beta=1.0)
    assert not header.matches(raw, 0)
