"""How a process reads its hot keys, while other threads change them and what is known of them."""

from __future__ import annotations

from typing import Any

import pytest

from fencepost._core import commands
from fencepost.cache import HotOptions
from fencepost.cache.header_cache import CachedHeader, Snapshot
from fencepost.cache.hot.copies import CopyReader
from fencepost.cache.hot.replicas import ReplicaReader, Replicas
from fencepost.cache.hot.router import HotRouter

HOT = {"k": (100, 0)}


def hot_reads(known: dict[str, CachedHeader], now: list[float], **options: Any) -> HotRouter:
    def replica(host: str, port: int) -> Any:
        raise AssertionError("nobody reads here")

    hot = HotOptions(near=None, **options)
    return HotRouter(hot, "p", known, str.upper, replica, lambda: now[0])


@pytest.mark.parametrize("options", [{"copies": 2}, {"replica_lag": 1.0}])
def test_a_big_entry_that_becomes_hot_is_still_known_as_big(options: dict[str, Any]) -> None:
    one: CachedHeader = CachedHeader(commands.get("K"))
    one.snapshot, one.large = Snapshot(b"F1", "m", 1.0, 1), True
    known, now = {"k": one}, [0.0]
    reads = hot_reads(known, now, **options)
    reads.set_hot(HOT)
    now[0] = 10.0
    reads.set_hot(HOT)
    assert not known["k"].direct
    assert (known["k"].snapshot, known["k"].large) == (one.snapshot, True)


def test_a_change_by_a_thread_while_a_key_becomes_hot_is_no_reason_to_read_copies() -> None:
    known: dict[str, CachedHeader] = {"k": CachedHeader(commands.get("K"))}
    now = [0.0]
    reads = hot_reads(known, now, copies=2)
    reads.set_hot(HOT)
    now[0] = 10.0
    make = reads._make_reader

    def changed_meanwhile(key: str) -> CachedHeader:
        reads.changed(key)
        return make(key)

    reads._make_reader = changed_meanwhile  # type: ignore[method-assign]
    reads.set_hot(HOT)
    assert "k" not in known
    reads._make_reader = make  # type: ignore[method-assign]
    now[0] = 20.0
    reads.set_hot(HOT)
    assert isinstance(known["k"], CopyReader)


async def test_a_replica_that_another_thread_has_just_given_up_is_not_chosen() -> None:
    def port(host: str, port: int) -> Any:
        raise AssertionError("nobody is left")

    one: ReplicaReader = ReplicaReader("K", Replicas(1.0, port, lambda: 0.0))
    assert await one._read_replica() is None
