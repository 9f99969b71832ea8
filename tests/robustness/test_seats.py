"""Seat reservations under load while services are killed at arbitrary points.

Users hold, confirm, abandon and release seats. An activity must never be overbooked, confirmed
seats must survive, and every abandoned hold must expire.
"""

from __future__ import annotations

import asyncio
import random
import sqlite3
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import pytest

from campus.running import TIMEOUT, Serve, eventually
from robustness.test_robustness import SEED
from support.require import require
from support.servers.valkey import ServerProcess, find_binary

CAPACITY = 7
RESPONSES_PER_KILL = 20
"""Responses between kills, so that each kill interrupts work in progress."""
HOLD = "0.5"


@dataclass
class Deployment:
    """Services that share a database and a server, with the results that users have received."""

    home: Path
    url: str
    running: list[Serve] = field(default_factory=list)
    started: list[Serve] = field(default_factory=list)
    up: asyncio.Event = field(default_factory=asyncio.Event)
    in_flight: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(64))
    kills: int = 0
    answers: int = 0
    peak: dict[int, int] = field(default_factory=dict)
    taken: dict[tuple[int, str], bool] = field(default_factory=dict)
    codes: dict[int, int] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)

    def start(self) -> Serve:
        service = Serve(
            *("--data", str(self.home / "data"), "--url", self.url),
            *("--no-samples", "--hold", HOLD, "--drain", "5"),
        )
        self.started.append(service)
        assert service.url
        return service

    def rows(self) -> list[tuple[int, str, str]]:
        with closing(
            sqlite3.connect(self.home / "data" / "campus.sqlite3", timeout=30)
        ) as connection:
            query = "SELECT activity_id, user_id, state FROM campus_seats"
            return list(connection.execute(query))

    async def request(self, http: httpx.AsyncClient, method: str, path: str) -> int:
        """Retry an idempotent request on random services, and return its final status."""
        while True:
            await self.up.wait()
            serve = random.choice(self.running)
            try:
                async with self.in_flight:
                    answer = await http.request(method, f"{serve.url}{path}")
            except httpx.TransportError:
                continue
            self.answers += 1
            self.codes[answer.status_code] = self.codes.get(answer.status_code, 0) + 1
            if answer.status_code != 503:
                return answer.status_code

    async def run_user(
        self, http: httpx.AsyncClient, user: str, items: list[int], rounds: int
    ) -> None:
        rng = random.Random(f"{SEED} {user}")
        for _ in range(rounds):
            item = rng.choice(items)
            seat = f"/api/activities/{item}/seats/{user}"
            held = await self.request(http, "PUT", seat)
            if held not in (200, 409):
                self.violations.append(f"PUT {seat}: {held}")
            if held == 200 and rng.random() < 0.5:
                confirmed = await self.request(http, "PUT", f"{seat}/confirmation")
                had = self.taken.get((item, user), False)
                if confirmed == 409 and had:
                    self.violations.append(f"{user} lost a confirmed seat for activity {item}")
                self.taken[item, user] = confirmed == 200
                if rng.random() < 0.4:
                    await self.request(http, "DELETE", seat)
                    self.taken[item, user] = False

    async def watch_occupancy(self) -> None:
        """Track the peak number of seats per activity until cancelled."""
        while True:
            found: dict[int, int] = {}
            for item, *_ in await asyncio.to_thread(self.rows):
                found[item] = found.get(item, 0) + 1
            for item, count in found.items():
                self.peak[item] = max(self.peak.get(item, 0), count)
            await asyncio.sleep(0.02)  # A hold lasts far longer, so none goes unseen.

    async def kill_some(self, times: int, traffic: asyncio.Future[Any]) -> None:
        """Kill and replace a service ``times`` times."""
        while self.kills < times:
            enough = self.answers + RESPONSES_PER_KILL

            async def worked(enough: int = enough) -> bool:
                return self.answers >= enough or traffic.done()

            await eventually(worked)
            victim = self.running.pop(random.randrange(len(self.running)))
            if not self.running:
                self.up.clear()
            await asyncio.to_thread(victim.kill)
            self.kills += 1
            self.running.append(await asyncio.to_thread(self.start))
            self.up.set()


async def run(
    deployment: Deployment, *, users: int, rounds: int, items: int, services: int, kills: int
) -> None:
    deployment.running = [await asyncio.to_thread(deployment.start) for _ in range(services)]
    deployment.up.set()
    # For each request, httpx compares every waiting request with every idle connection.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(timeout=TIMEOUT, limits=limits) as http:
        activities = []
        for number in range(items):
            new = {"title": f"Nr. {number}", "place": "x", "capacity": CAPACITY}
            new["starts_at"] = "2090-01-01T00:00:00Z"
            answer = await http.post(f"{deployment.running[0].url}/api/activities", json=new)
            activities.append(int(answer.json()["id"]))
        counting = asyncio.create_task(deployment.watch_occupancy())
        traffic = asyncio.gather(
            *[deployment.run_user(http, f"u{n}", activities, rounds) for n in range(users)]
        )
        await asyncio.gather(traffic, deployment.kill_some(kills, traffic))

        async def settled() -> bool:
            return all(state == "taken" for *_, state in await asyncio.to_thread(deployment.rows))

        await eventually(settled)
        counting.cancel()


def assert_consistent(deployment: Deployment) -> None:
    assert deployment.violations == []
    assert max(deployment.peak.values()) <= CAPACITY, deployment.peak
    stored = {(item, user) for item, user, _ in deployment.rows()}
    assert stored == {pair for pair, taken in deployment.taken.items() if taken}
    assert deployment.codes.get(200, 0) > 0
    assert set(deployment.codes) <= {200, 204, 409, 503}, deployment.codes
    print(
        f"{deployment.kills} kills, answers {deployment.codes}, at most {deployment.peak} seats of {CAPACITY}"
    )


@pytest.fixture
def deployment(tmp_path: Path) -> Any:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey", aof="always") as server:
        deployment = Deployment(tmp_path, server.unix_url)
        yield deployment
        for service in deployment.started:
            service.kill()


@pytest.mark.timeout(300)
async def test_sixteen_users_while_services_are_killed(deployment: Deployment) -> None:
    await run(deployment, users=16, rounds=2, items=2, services=1, kills=1)
    assert_consistent(deployment)


@pytest.mark.robustness
async def test_two_hundred_users_while_services_are_killed(deployment: Deployment) -> None:
    await run(deployment, users=200, rounds=12, items=12, services=3, kills=15)
    assert_consistent(deployment)
    assert deployment.codes[409] > 0
