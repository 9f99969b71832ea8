"""Leases on a server that evicts, the sweep of their records, and the previous release beside them."""

import subprocess
import sys

import pytest
from click.testing import CliRunner

from fencepost import Client, Quorum
from fencepost._core.keys import lock_sweep_keys
from fencepost._core.port import run_sync
from fencepost.cli import main
from fencepost.lock import sweep
from fencepost.lock.protocol import AcquireRequest
from support.adapters.lock import renewed_sync
from support.releases import PREVIOUS_RELEASE, release_env
from support.require import require
from support.servers.valkey import MATRIX, ServerProcess, find_binary
from support.until import until_sync

# These are expressions, so that a process of the previous release can evaluate them too.
KINDS = (
    "client.lock('x', ttl=600)",
    "client.semaphore('x', permits=1, ttl=600)",
    "client.rwlock('x', ttl=600).write()",
    "client.lock('q', ttl=600, after_restart='wait', max_ttl=600)",
)
EVALUATOR = """
import sys, fencepost
with fencepost.Client.from_url(sys.argv[1], timeout=30) as client:
    for line in sys.stdin:
        print(bool(eval(line)), flush=True)
"""


@pytest.fixture
def client(request):
    binary = getattr(request, "param", "valkey")
    require(binary, find_binary(binary) is not None)
    with (
        ServerProcess(binary, "--maxmemory-policy", "volatile-lru") as server,
        Quorum([server.url], max_ttl=600, timeout=30) as quorum,
        Client.from_url(server.url, timeout=30, eviction_check="strict") as client,
    ):
        quorum.init()
        yield client


@pytest.fixture
def old(client):
    """Evaluates an expression in a process of the previous release, and returns its truth."""
    with subprocess.Popen(
        [sys.executable, "-c", EVALUATOR, client.location],
        env=release_env(PREVIOUS_RELEASE),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def evaluate(expression):
            print(expression, file=process.stdin, flush=True)
            return {"True\n": True, "False\n": False}[process.stdout.readline()]

        yield evaluate


def locks(client):
    return {kind: eval(kind, {"client": client}) for kind in KINDS}


def evict(client, *, stay_full=False):
    client.command("CONFIG", "SET", "maxmemory", 1)
    until_sync(lambda: all(client.command("TTL", key) < 0 for key in client.command("KEYS", "*")))
    if not stay_full:
        client.command("CONFIG", "SET", "maxmemory", 0)


def crash(client, *locks):
    """Leave the keys of holders that crashed, and wait until their leases have expired."""
    for lock in locks:
        client._transport().run(lock._target.acquire_call(AcquireRequest("dead", "dead", 0.001, 0)))
    until_sync(lambda: not any(run_sync(lock._target.inspect(client.port)) for lock in locks))


def leftovers(client):
    return client.command("KEYS", "*dead*}:[hle]")


def cli(client, *args):
    return CliRunner().invoke(main, ["locks", "--url", client.location, *args]).output


@pytest.mark.parametrize("client", MATRIX, indirect=True)
def test_every_operation_survives_eviction(client):
    for lock in locks(client).values():
        lease = lock.acquire()
        evict(client)
        assert lock.try_acquire() is None
        evict(client, stay_full=True)
        assert f"fence {lease.fence}" in cli(client)
        deadline = lease._until
        renewed_sync(lease)
        assert lease._until > deadline
        assert lease.release()
        evict(client)
        successor = lock.try_acquire()
        assert successor.fence > lease.fence
        evict(client)
        assert run_sync(lock._target.force_release(lock._client.port)).fence == successor.fence
        assert not successor.release()
    assert client.command("KEYS", "*}:[hle]") == []


def test_evicted_lock_stays_held_after_eviction_is_turned_off(client):
    with client.lock("x", ttl=600):
        evict(client)
        client.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
        assert client.lock("x").try_acquire() is None


def test_expired_record_blocks_nobody(client):
    for lock in list(locks(client).values())[:3]:
        crash(client, lock)
        evict(client)
        assert lock.try_acquire().release()


def test_sweep_command_removes_only_expired_leases(client):
    leases = [lock.acquire() for lock in locks(client).values()]
    crash(client, client.lock("dead"), client.rwlock("dead" * 99).read())
    client.command("LPUSH", "{fp:lock:foreign}:h", 1)
    evict(client, stay_full=True)
    assert len(leftovers(client)) == 2
    assert cli(client, "sweep") == "expired locks removed: 2\n"
    assert leftovers(client) == []
    assert all(lease.release() for lease in leases)


@pytest.mark.parametrize("on_quorum", [False, True])
def test_using_any_lock_starts_a_sweep(client, monkeypatch, on_quorum):
    crash(client, client.lock("dead"), client.semaphore("dead", permits=2))
    assert leftovers(client)
    monkeypatch.setattr(sweep, "FIRST_DELAY", 0)
    with (
        Quorum([client.location], max_ttl=600, timeout=30) as quorum,
        (quorum if on_quorum else client).lock("other", ttl=600),
    ):
        until_sync(lambda: not leftovers(client))


def test_reservation_starts_a_sweep(client, monkeypatch):
    crash(client, client.lock("dead"))
    monkeypatch.setattr(sweep, "FIRST_DELAY", 0)
    assert client.lock("other").try_reserve(600)
    until_sync(lambda: not leftovers(client))


def test_only_a_turn_that_removes_nothing_allows_a_longer_pause(client):
    crash(client, client.lock("dead"))
    pause_key, _ = lock_sweep_keys("fp")
    for expected in (False, True):
        client.command("DEL", pause_key)
        assert run_sync(sweep.take_turn(client.port, "fp")) is expected


def test_turns_are_rate_limited_and_continue_one_scan(client, monkeypatch):
    monkeypatch.setattr(sweep, "_PAGE_SIZE", 1)
    monkeypatch.setattr(sweep, "INTERVAL", 600)
    crash(client, *[client.lock(f"dead{number}") for number in range(200)])
    pause_key, cursor_key = lock_sweep_keys("fp")

    def turn():
        run_sync(sweep.take_turn(client.port, "fp"))
        return client.command("GET", cursor_key)

    assert turn() == turn() is not None
    assert leftovers(client)
    until_sync(lambda: client.command("DEL", pause_key) and turn() is None)
    assert leftovers(client) == []


def test_sweep_covers_a_cluster(cluster, namespace):
    with Client.from_url(cluster.url, namespace=f"{namespace}[*", timeout=30) as client:
        crash(client, *[client.lock(number) for number in range(30)])
        counts = []

        def all_removed():
            counts.append(run_sync(sweep.sweep_all(client.port, client.namespace)))
            return sum(counts) == 30

        until_sync(all_removed)


def test_old_and_new_processes_exclude_each_other(client, old):
    for kind, lock in locks(client).items():
        assert old(f"(lease := {kind}.try_acquire())")
        run_sync(sweep.sweep_all(client.port, "fp"))
        assert lock.try_acquire() is None
        assert old("lease.release()")
        with lock as lease:
            assert not old(f"{kind}.try_acquire()")
            evict(client)
            renewed_sync(lease)  # This restores the evicted keys.
            assert not old(f"{kind}.try_acquire()")
    for kind, lock in list(locks(client).items())[:3]:
        crash(client, lock)
        assert old(f"{kind}.acquire(wait=30).release()")


def test_old_process_respects_new_permits_and_can_force_a_release(client, old):
    with client.semaphore("x", permits=2, ttl=600).acquire() as permit:
        assert old("client.semaphore('x', permits=2, ttl=30).acquire().release()")
        assert client.command("TTL", permit._target.keys.lock) == -1
        assert client.command("TTL", permit._target.keys.ends) > 600
    client.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
    lease = client.lock("x", ttl=600).acquire()
    assert old("client.lock('x').force_release()")
    renewed_sync(lease)
    assert lease.lost
    assert client.lock("x").try_acquire().release()
