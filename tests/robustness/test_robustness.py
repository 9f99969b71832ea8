"""After injected faults have healed, the stored state must match all acknowledged requests.

``ROBUSTNESS_SEED`` selects the faults. A failing run prints its plan and the location of its logs.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from fencepost.sql.leases import leases
from robustness.faults import (
    APP_FAULTS,
    FAULTS,
    NETWORK,
    SERVER_FAULTS,
    CutConnections,
    EmptyServer,
    FaultGroup,
    HoldReplies,
    KillClients,
    KillServer,
    KillService,
    LockDatabase,
    LoseReply,
    StopService,
    fault_pairs,
    plan,
)
from robustness.fleet import Fleet, eventually
from robustness.machine import (
    CLOCKS,
    DISKS,
    FillDisk,
    JumpServerClock,
    JumpWorkerClocks,
    require_clocks,
)
from robustness.postgres import POSTGRES
from robustness.traffic import Client, Traffic
from robustness.validate import Validation, validate_run
from support.require import require
from support.servers.postgres import has_postgres
from support.servers.valkey import find_binary
from support.until import until_sync

SEED = int(os.environ.get("ROBUSTNESS_SEED", "1"))
LOSSY = (*SERVER_FAULTS, EmptyServer)
# LockDatabase needs SQLite.
FAULTS_OF_WORKERS = tuple(kind for kind in APP_FAULTS if kind is not LockDatabase)


def traffic(fleet: Fleet, seed: int, clients: int = 4) -> Traffic:
    return Traffic([Client(n, fleet.port, fleet.items, seed) for n in range(clients)])


def inject_faults(fleet: Fleet, clients: Traffic, planned: Sequence[FaultGroup]) -> None:
    """Inject each group of faults in turn. All clients must make progress after each one."""
    for group in planned:
        print(" with ".join(map(str, group)), "…", flush=True)
        if any(entry.fault.loses_data for entry in group):
            clients.mark("loss")
        for entry in group:
            entry.fault.inject(fleet)
        # Keep the faults active under traffic.
        time.sleep(max(entry.seconds for entry in group))
        # Restore the server and database before restarting the processes that need them.
        last = [entry for entry in reversed(group) if not entry.fault.blocks_startup]
        for entry in [entry for entry in group if entry.fault.blocks_startup] + last:
            entry.fault.heal(fleet)
        clients.wait_for_progress()
        clients.mark("recovered")


def run_fleet(
    home: Path, seed: int, planned: Sequence[FaultGroup], **fleet_options: Any
) -> Validation:
    """Start a fleet, inject faults under traffic, drain it and validate the result."""
    require("valkey", find_binary("valkey") is not None)
    print(f"seed {seed}; logs in {home}")
    with Fleet(home, **fleet_options) as fleet:
        with traffic(fleet, seed) as clients:
            clients.wait_for_progress()
            inject_faults(fleet, clients, planned)
            clients.stop()
        fleet.drain()
        fleet.stop()
        lossy = any(entry.fault.loses_data for group in planned for entry in group)
        return validate_fleet(fleet, clients, "lost data" if lossy else "")


def validate_fleet(fleet: Fleet, clients: Traffic, expected: str) -> Validation:
    """Compare the clients' histories with the final state, and check the logs for errors."""
    histories = [client.history for client in clients.clients]
    pairs = {(op.item, op.user) for history in histories for op in history if hasattr(op, "user")}
    unexpected = [line for client in clients.clients for line in client.unexpected]
    result = validate_run(histories, unexpected, fleet.final_state(sorted(pairs)))
    result.violations += [f"in the log of {line}" for line in fleet.logged_errors(expected)]
    return result


def assert_consistent(result: Validation) -> None:
    print(result)
    assert result.violations == [], str(result)
    assert result.requests["ok"] > 100
    assert result.exact > 0.9 * result.pairs  # Otherwise the validation would prove little.


@pytest.fixture(params=["dedicated", "automatic"])
def run(request, tmp_path):
    """``run_fleet`` with each kind of flusher."""
    return functools.partial(run_fleet, tmp_path, automatic=request.param == "automatic")


@pytest.mark.timeout(600)
def test_every_fault_once(run):
    """Inject the application and server faults in pairs."""
    assert_consistent(run(SEED, fault_pairs(SEED, len(APP_FAULTS))))


@pytest.mark.robustness
def test_delayed_truncated_and_dropped_traffic(run):
    assert_consistent(run(SEED, [(entry,) for entry in plan(SEED, len(NETWORK), NETWORK)]))


@pytest.mark.robustness
def test_clocks_jump(run):
    require_clocks()
    jumps = [(entry,) for entry in plan(SEED, 2 * len(CLOCKS), CLOCKS)]
    assert_consistent(run(SEED, jumps, clocks=True))


@pytest.mark.robustness
def test_postgres_faults_with_network_faults_over_tls(run):
    require("postgres", has_postgres())
    groups = fault_pairs(SEED, len(POSTGRES), (CutConnections, LoseReply, HoldReplies), POSTGRES)
    assert_consistent(run(SEED, groups, postgres=True, tls=True))


class FillDiskUntilLogged(FillDisk):
    """Keep the disk full until a flusher has logged the error."""

    def heal(self, fleet: Fleet) -> None:
        eventually(lambda: self._was_logged(fleet), "a flusher finds the disk full")
        super().heal(fleet)

    def _was_logged(self, fleet: Fleet) -> bool:
        return any("database or disk is full" in worker.output() for worker in fleet.flushers)


@pytest.mark.robustness
def test_the_disk_of_the_database_is_full(run, tmp_path):
    full = [(entry,) for entry in (*plan(SEED, 1, [FillDiskUntilLogged]), *plan(SEED, 1, DISKS))]
    assert_consistent(run(SEED, full, disk=True))
    logs = "".join(log.read_text() for log in tmp_path.glob("*.log"))
    assert "database or disk is full" in logs
    # A COMMIT that fails on a full disk is known not to have been applied.
    assert "OutcomeUnknown" not in logs


@pytest.mark.robustness
@pytest.mark.parametrize("seed", range(SEED, SEED + 2))
def test_fault_pairs_with_clock_jumps_and_full_disk(run, seed):
    app_faults = (*APP_FAULTS, *NETWORK, *DISKS, JumpWorkerClocks)
    server_faults = (*SERVER_FAULTS, JumpServerClock)
    require_clocks()
    groups = fault_pairs(seed, 40, server_faults, app_faults)
    assert_consistent(run(seed, groups, clocks=True, disk=True))


@pytest.mark.robustness
@pytest.mark.parametrize("seed", range(SEED, SEED + 2))
def test_fault_pairs_on_postgres(run, seed):
    require("postgres", has_postgres())
    groups = fault_pairs(seed, 40, (*FAULTS_OF_WORKERS, *SERVER_FAULTS, *NETWORK), POSTGRES)
    assert_consistent(run(seed, groups, postgres=True, tls=True))


@pytest.mark.robustness
@pytest.mark.parametrize("seed", range(SEED, SEED + 2))
def test_many_faults(run, seed):
    """None of these faults may lose or reverse an acknowledged write."""
    assert_consistent(run(seed, [(entry,) for entry in plan(seed, 4 * len(FAULTS))]))


@pytest.mark.robustness
@pytest.mark.parametrize("seed", range(SEED, SEED + 3))
def test_many_fault_pairs(run, seed):
    assert_consistent(run(seed, fault_pairs(seed, 56)))


@pytest.mark.robustness
@pytest.mark.parametrize("seed", range(SEED, SEED + 2))
def test_fault_pairs_with_data_loss(run, seed):
    """Writes after the last FLUSHALL must survive, and the cache must agree with SQL."""
    assert_consistent(run(seed, fault_pairs(seed, 48, LOSSY)))


@pytest.mark.robustness
def test_faults_meet_the_first_requests_after_a_quiet_night(tmp_path):
    def has_paused():
        with contextlib.closing(fleet.sql()) as connection:
            (expiry,) = connection.execute(f"SELECT max(expires_ms) FROM {leases.name}").fetchone()
        return expiry < time.time() * 1000

    groups = fault_pairs(
        SEED, 3, (KillServer, KillClients), (KillService, StopService, LockDatabase)
    )
    with Fleet(tmp_path, automatic=True) as fleet:
        with traffic(fleet, SEED) as clients:
            for group in groups:
                clients.wait_for_progress(30)
                with clients.asleep():
                    until_sync(has_paused, "the journal's leases expire", timeout=180, interval=1)
                inject_faults(fleet, clients, [group])
            clients.stop()
        fleet.drain()
        fleet.stop()
        assert_consistent(validate_fleet(fleet, clients, ""))
