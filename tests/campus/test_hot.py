"""One activity gets nine in ten of all requests: the dashboard tells it in time, and nothing goes wrong."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import httpx

from campus.running import eventually, in_sql

if TYPE_CHECKING:
    from pathlib import Path

    from campus.running import Serve

CALLERS = 24
LIMITS = httpx.Limits(max_keepalive_connections=0)  # the services close idle ones when they like
BUSY = 30  # answers between two merges: fewer, and the machine had no time for a burst
MERGES = 2  # within so many of each service a burst is told


async def ask(client: httpx.AsyncClient, verb: str, path: str) -> tuple[dict[str, Any], int]:
    """The answer, and after how many times that a starved machine had none in time; all verbs are absolute."""
    for refused in range(100):
        answer = await client.request(verb, path)
        if answer.status_code != 503:
            assert answer.status_code == 200, answer.text
            return answer.json(), refused
    raise AssertionError(answer.text)


async def hot(client: httpx.AsyncClient) -> dict[str, Any]:
    return (await ask(client, "GET", "/api/hot"))[0]


async def test_a_viral_activity_is_told_within_two_merges_and_stays_right(
    serve: Any, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    services: list[Serve] = [serve("--data", str(data), "--hot", "5") for _ in range(2)]
    urls = [await asyncio.to_thread(lambda one=one: one.url) for one in services]
    liked: dict[int, set[str]] = {}
    stopping, answered = False, 0

    async def caller(number: int, clients: list[httpx.AsyncClient], items: list[int]) -> None:
        """Likes, takes back and reads; it alone speaks for its users, so what it was told is the truth."""
        nonlocal answered
        dice = random.Random(number)
        while not stopping:
            answered += 1
            client = dice.choice(clients)
            item = items[0] if dice.random() < 0.9 else dice.choice(items[1:])
            user, want = f"u{number}-{dice.randrange(20)}", dice.random() < 0.7
            if dice.random() < 0.3:
                await ask(client, "GET", f"/api/activities/{item}")
                continue
            verb = "PUT" if want else "DELETE"
            answer, refused = await ask(client, verb, f"/api/activities/{item}/likes/{user}")
            there = liked.setdefault(item, set())
            assert refused or answer["changed"] == (want != (user in there))
            (there.add if want else there.discard)(user)

    async with (
        httpx.AsyncClient(base_url=urls[0], timeout=60, limits=LIMITS) as one,
        httpx.AsyncClient(base_url=urls[1], timeout=60, limits=LIMITS) as other,
    ):
        clients = [one, other]
        listed = (await ask(one, "GET", "/api/activities"))[0]["items"]
        items = [item["id"] for item in listed]
        before = [await hot(client) for client in clients]
        assert not any(item["hot_since"] for said in before for item in said["items"])
        async with asyncio.TaskGroup() as callers:
            for number in range(CALLERS):
                callers.create_task(caller(number, clients, items))

            merges, since, busy = [said["merges"] for said in before], [0, 0], [0, 0]

            async def merged() -> bool:
                for n, client in enumerate(clients):
                    said = await hot(client)
                    if said["merges"] > merges[n]:
                        busy[n] = busy[n] + 1 if answered - since[n] >= BUSY else 0
                        merges[n], since[n] = said["merges"], answered
                return min(busy) >= MERGES

            await eventually(merged)
            for client in clients:  # at the first look after that
                said = await hot(client)
                first = said["items"][0]
                assert (first["what"], first["activity"]) == ("likes", items[0])
                assert first["hot_since"] is not None
                assert first["done"] == "merged"
                assert first["writes"] > 0 < first["reads"]
                page = (await client.get("/hot")).text
                assert f"Likes of {listed[0]['title']}" in page
                assert "likes are batched" in page
                figures = (await client.get("/metrics")).text
                name = f'key="likes:activities:{items[0]}"'
                assert f'fencepost_hot_calls{{{name},kind="write"}}' in figures

            async def together() -> bool:
                told = [await hot(client) for client in clients]
                return all(one["likes_together"] and one["services"] == 2 for one in told)

            await eventually(together)
            stopping = True
        for client in clients:
            for item in items:
                shown, _ = await ask(client, "GET", f"/api/activities/{item}")
                assert shown["like_count"] == len(liked.get(item, ()))
    for service in services:
        assert (await asyncio.to_thread(service.stop))[0] == 0
    truth = {item: (len(users), len(users)) for item, users in liked.items() if users}
    assert in_sql(data) == truth
