"""Entries round-trip, and corrupt entries are reported as unreadable."""

from __future__ import annotations

import compression
import contextlib
import itertools
import sys
from compression import zstd
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost._serialization.codec import Codec, Undecodable
from fencepost.cache.format import Unreadable, decode
from fencepost.errors import Refused
from support.worlds.cache import packed

plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


@given(plain)
def test_value_round_trips(value: Any) -> None:
    codec: Codec[Any] = Codec()
    assert codec.decode(*codec.encode(value)) == value


@given(plain.filter(lambda value: value is not None), st.text(min_size=1))
def test_entry_round_trips(value: Any, key: str) -> None:
    raw = packed(value, key=key, revision=5, stamps={"g": "s"})
    stored = decode(raw, key, Codec())
    assert (stored.value, stored.header.key, stored.revision) == (value, key, 5)


@given(st.binary(max_size=200))
def test_random_bytes_are_unreadable(raw: bytes) -> None:
    for data in (raw, b"F1" + raw):
        with pytest.raises(Unreadable):
            decode(data, "k", Codec())


def test_corrupt_entry_is_never_read_under_another_key() -> None:
    good = packed({"a": [1, "x"]}, key="k")
    for at, byte in itertools.product(range(len(good)), (0, 0x41, 0xC1, 0xFF)):
        bad = good[:at] + bytes([byte]) + good[at + 1 :]
        with contextlib.suppress(Unreadable):
            assert decode(bad, "k", Codec()).header.key == "k"


def test_codecs_read_each_others_output() -> None:
    value = {"a": [1, 2.5, "x"]}
    assert Codec().decode(*Codec(format="json").encode(value)) == value
    assert Codec(format="json").decode(*Codec().encode(value)) == value
    with pytest.raises(Undecodable):
        Codec().decode("p", b"\x80\x04.")  # pickle has no letter


@pytest.mark.parametrize("bad", [object(), {1: {2: object()}}, lambda: 1])
def test_unserializable_value_is_rejected(bad: Any) -> None:
    with pytest.raises(Refused):
        Codec().encode(bad)


def test_value_size_is_limited() -> None:
    codec: Codec[bytes] = Codec(bytes, max_bytes=100)
    with pytest.raises(Refused, match="larger than 100"):
        codec.encode(b"x" * 200)
    with pytest.raises(Undecodable, match="more than 100"):
        codec.decode(*Codec().encode(b"x" * 200))


def test_large_values_are_compressed() -> None:
    codec: Codec[str] = Codec(str, zstd_above=1_000)
    assert codec.encode("x" * 100)[0] == "m"
    letter, compressed = codec.encode("x" * 100_000)
    assert letter == "M"
    assert len(compressed) < 1_000
    assert codec.decode(letter, compressed) == "x" * 100_000
    # The reader does not need zstd_above.
    assert Codec(str).decode(letter, compressed) == "x" * 100_000
    assert Codec(format="json", zstd_above=10).encode("x" * 1_000)[0] == "J"


def test_frame_size_is_checked_before_decompression() -> None:
    codec: Codec[Any] = Codec(max_bytes=10_000)
    bomb = zstd.compress(b"\x00" * 50_000_000)
    assert len(bomb) < 10_000
    with pytest.raises(Undecodable, match="50000000 bytes"):
        codec.decode("M", bomb)
    without_size = zstd.compress(b"\xc0", options={zstd.CompressionParameter.content_size_flag: 0})
    with pytest.raises(Undecodable):
        codec.decode("M", without_size)
    for broken in (b"", b"not a frame", bomb[:20], zstd.compress(b"\xc0" * 99)[:-1]):
        with pytest.raises(Undecodable):
            codec.decode("M", broken)


def test_compression_names_its_missing_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(compression, "zstd")
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    with pytest.raises(Refused, match="built with libzstd"):
        Codec(zstd_above=1_000)
    with pytest.raises(Undecodable, match="built with libzstd"):
        Codec().decode("M", b"x")
