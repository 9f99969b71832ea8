"""A user-defined protocol runs on both clients and in the explorer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from fencepost import AsyncClient, Client
from fencepost.port import Port, command, run_sync, script
from fencepost.testing import Scenario, explore

if TYPE_CHECKING:
    from fencepost.testing import View

TAKE = script(
    """
    -- take: one of the places that are left
    -- KEYS   places
    -- ->     left   -1 if there was none
    local left = redis.call('DECR', KEYS[1])
    if left < 0 then redis.call('INCR', KEYS[1]) end
    return left
    """
)


async def take(io: Port, places: str) -> bool:
    left: int = await io.run(TAKE((places,)))
    return left >= 0


async def test_a_protocol_runs_on_both_clients_and_in_every_order(
    server_url: str, namespace: str
) -> None:
    places = f"{namespace}:places"
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        await client.command("SET", places, 2)
        assert await take(client.port, places)
    with Client.from_url(server_url, namespace=namespace) as threads:
        assert run_sync(take(threads.port, places))
        assert not run_sync(take(threads.port, places))
        assert run_sync(threads.port.run(command("GET", places, parse=int))) == 0

    def final(view: View) -> str | None:
        return None if sum(view.results.values()) == 1 else "sold twice, or not at all"

    actors = {name: lambda io: take(io, "places") for name in ("a", "b", "c")}
    scenario = Scenario(actors=actors, setup=[("SET", "places", 1)], final=final)
    assert explore(scenario).check().complete


def test_script_header_and_key_count_are_validated() -> None:
    with pytest.raises(ValueError, match="-- "):
        script("return 1")
    with pytest.raises(TypeError, match="take"):
        TAKE(("one", "two"))
