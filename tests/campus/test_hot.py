"""An activity that gets 90% of all requests is reported as hot, and its likes stay correct."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

import httpx
import pytest

from campus.running import eventually, in_sql

if TYPE_CHECKING:
    from pathlib import Path

    from campus.running import Serve

CALLERS = 24
LIMITS = httpx.Limits(max_keepalive_connections=0)  # A server can close an idle connection.
BUSY = 30  # Responses between two merges that count as a burst.
MERGES = 2  # Merges per service within which the burst must be reported.


async def send(client: httpx.AsyncClient, method: str, path: str) -> tuple[dict[str, Any], int]:
    """Send an idempotent request, retrying on 503. Return the body and the number of retries."""
    for refused in range(100):
        response = await client.request(method, path)
        if response.status_code != 503:
            assert response.status_code == 200, response.text
            return response.json(), refused
    raise AssertionError(response.text)


async def hot(client: httpx.AsyncClient) -> dict[str, Any]:
    return (await send(client, "GET", "/api/hot"))[0]


@pytest.mark.extended
async def test_viral_activity_is_reported_within_two_merges_and_stays_consistent(
    serve: Any, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    services: list[Serve] = [serve("--data", str(data), "--hot", "5") for _ in range(2)]
    urls = [await asyncio.to_thread(lambda service=service: service.url) for service in services]
    liked: dict[int, set[str]] = {}
    stopping, answered = False, 0

    async def caller(number: int, clients: list[httpx.AsyncClient], items: list[int]) -> None:
        """Like, unlike and read. No other caller has these users, so their state is known."""
        nonlocal answered
        rng = random.Random(number)
        while not stopping:
            answered += 1
            client = rng.choice(clients)
            item = items[0] if rng.random() < 0.9 else rng.choice(items[1:])
            user, want = f"u{number}-{rng.randrange(20)}", rng.random() < 0.7
            if rng.random() < 0.3:
                await send(client, "GET", f"/api/activities/{item}")
                continue
            method = "PUT" if want else "DELETE"
            response, refused = await send(client, method, f"/api/activities/{item}/likes/{user}")
            likers = liked.setdefault(item, set())
            assert refused or response["changed"] == (want != (user in likers))
            (likers.add if want else likers.discard)(user)

    async with (
        httpx.AsyncClient(base_url=urls[0], timeout=60, limits=LIMITS) as client_a,
        httpx.AsyncClient(base_url=urls[1], timeout=60, limits=LIMITS) as client_b,
    ):
        clients = [client_a, client_b]
        listed = (await send(client_a, "GET", "/api/activities"))[0]["items"]
        items = [item["id"] for item in listed]
        before = [await hot(client) for client in clients]
        assert not any(item["hot_since"] for report in before for item in report["items"])
        async with asyncio.TaskGroup() as callers:
            for number in range(CALLERS):
                callers.create_task(caller(number, clients, items))

            merges, since, busy = [report["merges"] for report in before], [0, 0], [0, 0]

            async def merged() -> bool:
                for n, client in enumerate(clients):
                    report = await hot(client)
                    if report["merges"] > merges[n]:
                        busy[n] = busy[n] + 1 if answered - since[n] >= BUSY else 0
                        merges[n], since[n] = report["merges"], answered
                return min(busy) >= MERGES

            await eventually(merged)
            for client in clients:  # The very next report must show it.
                report = await hot(client)
                first = report["items"][0]
                assert (first["what"], first["activity"]) == ("likes", items[0])
                assert first["hot_since"] is not None
                assert first["done"] == "merged"
                assert first["writes"] > 0 < first["reads"]
                page = (await client.get("/hot")).text
                assert f"Likes of {listed[0]['title']}" in page
                assert "likes are batched" in page
                metrics = (await client.get("/metrics")).text
                name = f'key="likes:activities:{items[0]}"'
                assert f'fencepost_hot_calls{{{name},kind="write"}}' in metrics

            async def batched() -> bool:
                reports = [await hot(client) for client in clients]
                return all(
                    report["likes_together"] and report["services"] == 2 for report in reports
                )

            await eventually(batched)
            stopping = True
        for client in clients:
            for item in items:
                shown, _ = await send(client, "GET", f"/api/activities/{item}")
                assert shown["like_count"] == len(liked.get(item, ()))
    for service in services:
        assert (await asyncio.to_thread(service.stop))[0] == 0
    truth = {item: (len(users), len(users)) for item, users in liked.items() if users}
    assert in_sql(data) == truth
