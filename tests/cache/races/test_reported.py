"""Problems that were reported for other caches and need no scripted interleaving. See README.md."""

from __future__ import annotations

import asyncio
import pickle
from pathlib import Path
from typing import Any

import pytest

from fencepost.cache import CacheOptions
from fencepost.errors import Refused
from support.adapters.cache import Loader, Make, both_apis, only_async
from support.until import until
from support.worlds.cache import packed


@both_apis
async def test_caller_arriving_as_a_load_finishes_gets_the_value(make: Make, kind: str) -> None:
    api = make()
    for round_ in range(20):
        key, loader = f"k{round_}", Loader(kind, round_, held=True)
        first = asyncio.ensure_future(api.get(key, loader.load))
        await loader.wait_began()
        loader.go.set()
        late = []
        for _ in range(10):
            late.append(asyncio.ensure_future(api.get(key, loader.load)))
            await asyncio.sleep(0)
        assert set(await asyncio.gather(first, *late)) == {round_}
        assert loader.calls == 1
    assert not api.cache._flights._by_name


@only_async
async def test_cancelling_the_caller_does_not_block_a_background_refresh(
    make: Make, kind: str
) -> None:
    for ticks in range(12):
        api, loader = make(f"c{ticks}", stale=600), Loader(kind, "new")
        key = api.key("k")
        await api.command("SET", key.entry, packed("old", fresh_until=1, stale_ms=10**13))
        caller = asyncio.ensure_future(api.get("k", loader.load))
        for _ in range(ticks):
            await asyncio.sleep(0)
        caller.cancel()
        await asyncio.gather(caller, return_exceptions=True)
        while await api.get("k", loader.load) != "new":
            pass
        assert await api.command("EXISTS", key.lease) == 0


@pytest.mark.parametrize("lease", [None, float("inf"), 0, -1])
def test_every_lease_has_a_ttl(lease: Any) -> None:
    with pytest.raises(Refused):
        CacheOptions(lease=lease)


class Bomb:
    """Has a side effect when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return (Path.touch, (self.path,))


@both_apis
async def test_stored_data_is_never_executed(make: Make, kind: str, tmp_path: Path) -> None:
    """Write access to the server must not allow code execution in readers."""
    flag = tmp_path / "executed"
    bomb = pickle.dumps(Bomb(flag))
    pickle.loads(bomb)
    assert flag.exists()  # Control: unpickling does run it.
    flag.unlink()
    api, loader = make(), Loader(kind, "v")
    whole = packed("v")
    head = whole[: 60 + int(whole[56:60], 16)]
    for number, raw in enumerate((bomb, head + bomb, whole + bomb)):
        key = f"k{number}"
        await api.command("SET", api.key(key).entry, raw)
        assert await api.get(key, loader.load) == "v"
    assert not flag.exists()


@both_apis
async def test_expired_value_is_not_given_even_if_the_source_fails(make: Make, kind: str) -> None:
    api = make(stale=600)
    await api.command(
        "SET", api.key("k").entry, packed("old", fresh_until=1, stale_ms=10**13), "PX", 60_000
    )
    with pytest.raises(ConnectionError):
        await api.get("k", Loader(kind, ConnectionError("down")).load, stale=0)
    with pytest.raises(ConnectionError):
        await make().get("never there", Loader(kind, ConnectionError("down")).load)


@both_apis
async def test_load_that_exceeds_the_soft_limit_is_still_cached(make: Make, kind: str) -> None:
    apis = [make(stale=600, soft_limit=0.001) for _ in range(2)]
    await apis[0].command(
        "SET", apis[0].key("k").entry, packed("old", fresh_until=1, stale_ms=10**13)
    )
    loader = Loader(kind, "new", held=True)
    for api in apis:
        assert await api.get("k", loader.load) == "old"
    loader.go.set()
    await until(lambda: loader.calls >= 1 and loader.running == 0)
    for api in apis:
        while await api.get("k", loader.load) != "new":
            pass
    assert loader.calls == 1
