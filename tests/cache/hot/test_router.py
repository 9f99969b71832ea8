"""The hot-key router under concurrent changes."""

from __future__ import annotations

from typing import Any

import pytest

from fencepost._core import commands
from fencepost.cache import HotOptions
from fencepost.cache.hot.router import CopyReader, HotRouter, ReplicaReader, Replicas
from fencepost.cache.protocol.lookup import CachedHeader, Snapshot

HOT = frozenset({"k"})


def make_router(headers: dict[str, CachedHeader], now: list[float], **options: Any) -> HotRouter:
    def replica(host: str, port: int) -> Any:
        raise AssertionError("nobody reads here")

    hot = HotOptions(near=None, **options)
    return HotRouter(hot, "p", headers, str.upper, replica, lambda: now[0])


@pytest.mark.parametrize("options", [{"copies": 2}, {"replica_lag": 1.0}])
def test_routed_key_keeps_its_cached_header(options: dict[str, Any]) -> None:
    header: CachedHeader = CachedHeader(commands.get("K"))
    header.snapshot, header.large = Snapshot(b"F1", "m", 1.0, 1), True
    headers, now = {"k": header}, [0.0]
    router = make_router(headers, now, **options)
    router.set_hot(HOT)
    now[0] = 10.0
    router.set_hot(HOT)
    assert not headers["k"].direct
    assert (headers["k"].snapshot, headers["k"].large) == (header.snapshot, True)


def test_concurrent_change_prevents_routing_to_copies() -> None:
    headers: dict[str, CachedHeader] = {"k": CachedHeader(commands.get("K"))}
    now = [0.0]
    router = make_router(headers, now, copies=2)
    router.set_hot(HOT)
    now[0] = 10.0
    make = router._make_reader

    def changed_meanwhile(key: str) -> CachedHeader:
        router.changed(key)
        return make(key)

    router._make_reader = changed_meanwhile  # type: ignore[method-assign]
    router.set_hot(HOT)
    assert "k" not in headers
    router._make_reader = make  # type: ignore[method-assign]
    now[0] = 20.0
    router.set_hot(HOT)
    assert isinstance(headers["k"], CopyReader)


async def test_reader_without_replica_addresses_reads_none() -> None:
    def port(host: str, port: int) -> Any:
        raise AssertionError("nobody is left")

    header: ReplicaReader = ReplicaReader("K", Replicas(1.0, port, lambda: 0.0))
    assert await header._read_replica() is None
