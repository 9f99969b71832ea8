"""Sustained load on three services while the flusher is killed repeatedly.

Rows, counts and the cache must agree exactly at the end. Only documented 503 errors are allowed.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from robustness.fleet import Fleet
from robustness.test_robustness import SEED, validate_fleet
from robustness.traffic import Client, Traffic
from robustness.validate import Validation
from support.require import require
from support.servers.valkey import find_binary

SERVICES = 3
BETWEEN_KILLS = 2.5


def load(home: Path, *, seconds: float, clients: int, items: int, kills: int) -> Validation:
    """Run load for at least ``seconds`` and ``kills`` flusher kills, then validate the result."""
    require("valkey", find_binary("valkey") is not None)
    killed = 0
    with Fleet(home, services=SERVICES, flushers=1, items=items, proxy=False) as fleet:
        all_clients = [
            Client(number, fleet.port, fleet.items, SEED, SERVICES) for number in range(clients)
        ]
        with Traffic(all_clients) as traffic:
            traffic.wait_for_progress()
            began = time.monotonic()
            while time.monotonic() < began + seconds or killed < kills:
                # The sleep sets the rate of kills, which is part of the load.
                time.sleep(min(BETWEEN_KILLS, seconds / 2))
                fleet.flushers[0].kill()
                killed += 1
                fleet.flushers[0].start()
                fleet.flushers[0].wait_ready()
            took = time.monotonic() - began
            traffic.wait_for_progress()
            traffic.stop(read_all=False)
        began = time.monotonic()
        fleet.drain()
        drained = time.monotonic() - began
        fleet.stop()
        result = validate_fleet(fleet, traffic, "")
        rate = result.requests["ok"] / took
        print(f"{took:.0f} s, {killed} kills, {rate:.0f} answers/s; drained within {drained:.1f} s")
        return result


def assert_exact(result: Validation) -> None:
    print(result)
    assert result.violations == [], str(result)
    assert result.requests["ok"] > 100
    # Only requests interrupted by the end of the run may remain in doubt.
    assert result.exact >= result.pairs - result.requests["unknown"]


@pytest.mark.robustness
def test_some_seconds_of_load(tmp_path: Path) -> None:
    assert_exact(load(tmp_path, seconds=3.0, clients=16, items=60, kills=1))


@pytest.mark.soak
def test_a_minute_of_load(tmp_path: Path) -> None:
    """64 clients on 1,000 activities."""
    assert_exact(load(tmp_path, seconds=60.0, clients=64, items=1000, kills=8))
