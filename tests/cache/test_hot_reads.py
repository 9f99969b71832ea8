"""How a process reads its hot keys, while other threads change them and what is known of them."""

from __future__ import annotations

from typing import Any

import pytest

from fencepost._core import commands
from fencepost.cache import HotOptions
from fencepost.cache.entry import CachedHeader
from fencepost.cache.hot.copies import Copied
from fencepost.cache.hot.replicas import Followed, Replicas
from fencepost.cache.hot.router import HotReads

HOT = {"k": (100, 0)}


def hot_reads(known: dict[str, CachedHeader[Any]], now: list[float], **options: Any) -> HotReads:
    def replica(host: str, port: int) -> Any:
        raise AssertionError("nobody reads here")

    hot = HotOptions(near=None, **options)
    return HotReads(hot, "p", known, str.upper, replica, lambda: now[0])


@pytest.mark.parametrize("options", [{"copies": 2}, {"replica_lag": 1.0}])
def test_a_big_entry_that_becomes_hot_is_still_known_as_big(options: dict[str, Any]) -> None:
    one: CachedHeader[Any] = CachedHeader(commands.get("K"))
    one.seen, one.big = (b"F1", 2, 1.0), True
    known, now = {"k": one}, [0.0]
    reads = hot_reads(known, now, **options)
    reads.heat(HOT)
    now[0] = 10.0
    reads.heat(HOT)
    assert not known["k"].plain
    assert (known["k"].seen, known["k"].big) == (one.seen, True)


def test_a_change_by_a_thread_while_a_key_becomes_hot_is_no_reason_to_read_copies() -> None:
    known: dict[str, CachedHeader[Any]] = {"k": CachedHeader(commands.get("K"))}
    now = [0.0]
    reads = hot_reads(known, now, copies=2)
    reads.heat(HOT)
    now[0] = 10.0
    make = reads._make

    def changed_meanwhile(key: str) -> CachedHeader[Any]:
        reads.changed(key)
        return make(key)

    reads._make = changed_meanwhile  # type: ignore[method-assign]
    reads.heat(HOT)
    assert "k" not in known
    reads._make = make  # type: ignore[method-assign]
    now[0] = 20.0
    reads.heat(HOT)
    assert isinstance(known["k"], Copied)


async def test_a_replica_that_another_thread_has_just_given_up_is_not_chosen() -> None:
    def port(host: str, port: int) -> Any:
        raise AssertionError("nobody is left")

    one: Followed[Any] = Followed("K", Replicas(1.0, port, lambda: 0.0))
    assert await one._ask_replica(None, False) is None
