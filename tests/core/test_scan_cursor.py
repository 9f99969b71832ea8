"""A scan that is read page by page starts again after a restart, which makes its cursor meaningless."""

import sys
from types import SimpleNamespace

import pytest

from fencepost import AsyncClient, Client, OutcomeUnknown
from fencepost._core import commands
from fencepost._core.outage import ScanCursor
from fencepost._core.port import run_sync
from fencepost.cache.protocol import dead_letters
from fencepost.jobs import inspect, protocol
from fencepost.likes import pending
from fencepost.resharding.protocol import WriteJournal
from fencepost.wire.cluster.nodes import migration_safe
from support.require import require
from support.scans import restart_during_scan
from support.servers.cluster import ClusterProcess
from support.servers.valkey import ServerProcess, find_binary
from support.worlds.jobs import QueueDriver, ack_with, make_job

SIZE = 1000
HOUR_MS = 3_600_000
PROTECTED = pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])


@pytest.fixture(scope="module")
def server():
    with ServerProcess("valkey", port=0, aof="no") as server:
        yield server


@pytest.fixture
def client(server, namespace):
    with Client.from_url(server.url, namespace=namespace, timeout=60) as client:
        yield client


def fill_hash(client, value):
    key = f"{client.namespace}:hash"
    client.command("HSET", key, *[part for n in range(SIZE) for part in (f"u{n}", value)])
    return key


def fill_queue(client):
    queue = QueueDriver(client)
    for start in range(0, SIZE, 100):
        queue.add(*[make_job(str(n)) for n in range(start, start + 100)])
    return queue


def read_journal(client):
    key = fill_hash(client, "1:1.1")
    return len(run_sync(pending.read_journals(client.port, str, [key]))[key])


def list_dead_letters(client):
    shard = SimpleNamespace(keys=SimpleNamespace(dead_letters=fill_hash(client, "letter")))
    return len(run_sync(dead_letters.scan(client.port, [shard], sys.maxsize, lambda *_: None)))


def move_dead_letters(client):
    source = fill_hash(client, "letter")
    journal = WriteJournal(SimpleNamespace(ctx=SimpleNamespace(prefix=client.namespace)))
    run_sync(journal._move_dead_letters(client.port, source, 1))
    return client.command("HLEN", journal.keys_of(0).dead_letters)


def list_jobs(client):
    return len({*run_sync(inspect.list_waiting(client.port, fill_queue(client).queue))})


def purge_jobs(client):
    return run_sync(protocol.purge(client.port, fill_queue(client).queue, None, True))


def retry_jobs(client):
    queue = fill_queue(client)
    worker = protocol.WorkerIdentity("w:1")
    while claims := queue.take(worker, 100):
        queue.turn(worker, 0, *[ack_with(job, "R", HOUR_MS, "TimeoutError") for job in claims])
    return run_sync(protocol.retry_now(client.port, queue.queue))


@PROTECTED
@pytest.mark.parametrize(
    "count", [read_journal, list_dead_letters, move_dead_letters, list_jobs, purge_jobs, retry_jobs]
)
def test_restart_skips_no_element(server, client, monkeypatch, count, protected):
    monkeypatch.setattr(pending, "ENTRIES_PER_CALL", 100)

    def reconnect():  # A purge that loses its connection is not resent.
        run_sync(client.port.run(commands.read("PING")))

    restart_during_scan(monkeypatch, server, protected, reconnect)
    assert (count(client) == SIZE) == protected


@PROTECTED
async def test_restart_skips_no_change_of_an_async_read(server, client, monkeypatch, protected):
    key = fill_hash(client, "1:1.1")
    monkeypatch.setattr(pending, "ENTRIES_PER_CALL", 100)
    restart_during_scan(monkeypatch, server, protected)
    async with AsyncClient.from_url(server.url, timeout=60) as reader:
        journals = await pending.read_journals(reader.port, str, [key])
    assert (len(journals[key]) == SIZE) == protected


def test_script_keeps_its_trail_on_a_cluster(client):
    queue = QueueDriver(client).queue
    trail = commands.ScanTrail()
    page = trail.follow(queue.scripts.retry_now(queue.keys.enqueue, (0, "")))
    assert migration_safe(page).trail is trail


def test_redirect_of_a_cluster_does_not_restart_a_scan(namespace):
    require("valkey", find_binary("valkey") is not None)
    with (
        ClusterProcess(2, timeout=60_000) as cluster,
        Client.from_url(cluster.url, namespace=namespace, timeout=60) as client,
    ):
        key = fill_hash(client, "1:1.1")

        def count():
            cursor = ScanCursor()
            total = 0
            while cursor.has_more:
                page = commands.read("HSCAN", key, cursor.position, "COUNT", 100)
                total += len(run_sync(cursor.read(client.port, page))) // 2
            return total

        slot = cluster.execute(0, "CLUSTER", "KEYSLOT", key)
        target = 1 - cluster.owner(slot)
        source = cluster.begin_move(slot, target)
        cluster.move_keys(source, target, key)
        assert count() == SIZE  # The source answers each page with ASK.
        cluster.end_move(slot, source, target)
        assert count() == SIZE  # It answers the first one with MOVED.


def test_scan_gives_up_if_the_server_keeps_changing():
    cursor = ScanCursor()

    def scan():
        for _ in range(100):
            cursor.trail.is_broken = True
            cursor.advance((b"7", []))

    with pytest.raises(OutcomeUnknown, match="kept changing"):
        scan()
