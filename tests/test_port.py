"""Protocols of somebody who uses fencepost: one text on a client, in a thread, and in every order."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from fencepost import AsyncClient, Client
from fencepost.port import Port, command, run_sync, script
from fencepost.testing import Scenario, explore, replay
from fencepost.testing.explorer.files import load

if TYPE_CHECKING:
    from fencepost.testing import View

PAGE = Path(__file__).parents[1] / "docs" / "explorer.md"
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


def test_a_script_says_first_what_it_is() -> None:
    with pytest.raises(ValueError, match="opens with '-- verb: what it does'"):
        script("return 1")
    with pytest.raises(TypeError, match="take takes keys"):
        TAKE(("one", "two"))


def test_the_page_shows_what_its_example_finds(tmp_path: Path) -> None:
    text = PAGE.read_text("utf-8")
    program, said = re.findall(r"```python\n(.+?)```\n.*?```text\n(.+?)```", text, flags=re.S)[0]
    file = tmp_path / "places.py"
    file.write_text(program, "utf-8")
    ((name, make),) = load(file).items()
    finding = explore(make()).finding
    assert finding is not None
    assert name in said
    assert f"  {finding.message}\n  schedule: {finding.schedule}\n" in said
    assert replay(make(), finding.schedule).wrong == finding.message
