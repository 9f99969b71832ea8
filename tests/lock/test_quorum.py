"""Quorum locks on real servers that are killed, restarted or frozen."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import random
import shutil
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum
from fencepost._core.keys import incarnation_key
from fencepost.errors import (
    ClientClosed,
    ConfigMismatch,
    FenceRefused,
    LeaseLost,
    LockTimeout,
    Refused,
    Unavailable,
)
from fencepost.lock.base import LockBase
from fencepost.lock.quorum import protocol
from support.adapters.lock import LockAdapter, QuorumAdapter, renew_now, renewed
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.until import TIMEOUT, until

each_api = pytest.mark.parametrize("kind", ["async", "threads"])
Open = Callable[..., QuorumAdapter]


@contextlib.contextmanager
def start_servers(
    count: int = 3, binary: str = "valkey", **options: Any
) -> Iterator[list[ServerProcess]]:
    require(binary, find_binary(binary) is not None)
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(ServerProcess(binary, **options)) for _ in range(count)]


@pytest.fixture(scope="module")
def three() -> Iterator[list[ServerProcess]]:
    """Three shared servers. Tests must not stop them."""
    with start_servers() as servers:
        yield servers


@pytest.fixture
def disposable() -> Iterator[list[ServerProcess]]:
    """Three servers that a test may kill."""
    with start_servers() as servers:
        yield servers


@pytest.fixture
async def open_quorum(namespace: str) -> AsyncIterator[Open]:
    made: list[QuorumAdapter] = []

    def make(servers: list[ServerProcess], kind: str = "async", **options: Any) -> QuorumAdapter:
        urls = [server.url for server in servers]
        made.append(QuorumAdapter(kind, urls, namespace, **options))
        return made[-1]

    yield make
    for api in made:
        await api.close()


def incarnation(server: ServerProcess, namespace: str) -> dict[str, str]:
    with Client.from_url(server.url) as client:
        found = client.command("HGETALL", incarnation_key(namespace))
    return {key.decode(): value.decode() for key, value in found.items()}


def end_quarantine(server: ServerProcess, namespace: str) -> None:
    """Make the server's quarantine period elapse."""
    with Client.from_url(server.url) as client:
        client.command("HSET", incarnation_key(namespace), "since", 0)


async def until_all_vote(api: QuorumAdapter, **options: Any) -> None:
    """Run rounds until every server is admitted. A single round waits only for a majority."""
    async with asyncio.timeout(TIMEOUT):
        while not all(status.votes for status in await api.call(api.client.status)):
            lease = await api.call(api.lock("other", wait=60, **options).acquire)
            await api.call(lease.release)


# Validation


@pytest.mark.parametrize("maker", [AsyncQuorum, Quorum])
def test_invalid_quorum_is_rejected(maker: Any) -> None:
    urls = [f"redis://h{n}:6379" for n in range(3)]
    with pytest.raises(Refused, match="at least 3"):
        maker.from_urls(urls[:2])
    with pytest.raises(Refused, match="urls"):
        maker.from_urls(urls[0])
    with pytest.raises(Refused, match="URLs 1 and 3"):
        maker.from_urls([urls[0], urls[1], "redis://H0:6379/1"])
    for invalid in (0, -1, float("nan"), "1", True):
        with pytest.raises(Refused, match="max_ttl"):
            maker.from_urls(urls, max_ttl=invalid)
    quorum = maker.from_urls(urls, max_ttl=5)
    with pytest.raises(Refused, match="max_ttl"):
        quorum.lock("x", ttl=6)
    with pytest.raises(Refused, match="fair"):
        quorum.lock("x", ttl=1, fair=True)


@each_api
async def test_two_addresses_of_one_server_are_rejected(open_quorum: Open, kind: str) -> None:
    with start_servers(2, port=0) as servers:
        urls = [servers[0].url, servers[0].unix_url, servers[1].url]
        api = QuorumAdapter(kind, urls, "twins")
        try:
            twins = "addresses 1 and 2"
            for request in (api.client.init, api.client.status):
                with pytest.raises(Refused, match=twins):
                    await api.call(request)
            for server in servers:  # Initialize each server separately.
                async with AsyncQuorum([server.url], namespace="twins", timeout=20) as item:
                    await item.init()
            # A round can end before both reply.
            with pytest.raises(Refused, match=twins):  # noqa: PT012
                async with asyncio.timeout(TIMEOUT):
                    while True:
                        lease = await api.call(api.lock().acquire)
                        await api.call(lease.release)
            await api.settled()
            await until_nothing_is_left(api)
        finally:
            await api.close()


async def test_server_without_info_does_not_vote(
    three: list[ServerProcess], namespace: str
) -> None:
    """Its restarts could not be detected."""
    for server in three:
        with Client.from_url(server.url) as client:
            client.command("ACL", "SETUSER", "shy", "on", ">p", "~*", "&*", "+@all", "-info")
    urls = [server.url.replace("unix://", "unix://shy:p@") for server in three]
    async with AsyncQuorum.from_urls(urls, namespace=namespace, timeout=20) as quorum:
        with pytest.raises(Refused, match="forbids INFO"):
            await quorum.lock("x").try_acquire()


# A new quorum


@each_api
async def test_new_quorum_is_quarantined_until_init(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    api = open_quorum(three, kind)
    with pytest.raises(Unavailable, match="servers are quarantined"):
        await api.call(api.lock().acquire, wait=0)
    assert [item.votes for item in await api.call(api.client.status)] == [False] * 3
    assert [item.votes for item in await api.init()] == [True] * 3
    lease = await api.call(api.lock().acquire, wait=0)
    assert await api.call(lease.release)


@each_api
async def test_new_quorum_votes_after_max_ttl(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    api = open_quorum(three, kind, max_ttl=0.3)
    lease = await api.call(api.lock(ttl=0.3, wait=60).acquire)
    assert lease.fence > 10**15
    await api.call(lease.release)
    await until_all_vote(api, ttl=0.3)


@pytest.mark.parametrize("third", ["votes", "restarted with its data", "is down"])
async def test_init_leaves_the_quarantine_of_a_used_quorum(
    three: list[ServerProcess], open_quorum: Open, namespace: str, third: str
) -> None:
    await open_quorum(three).init()
    for server in three[:2]:  # They restart without their data.
        with Client.from_url(server.url) as client:
            client.command("DEL", incarnation_key(namespace))
    if third == "restarted with its data":
        with Client.from_url(three[2].url) as client:
            client.command("HSET", incarnation_key(namespace), "id", "earlier", "durable", 0)
    with contextlib.ExitStack() as stack:
        last = three[2]
        if third == "is down":
            last = stack.enter_context(start_servers(1))[0]
            last.kill()
        api = open_quorum([*three[:2], last])
        assert not any(status.votes for status in (await api.init())[:2])
        assert all(status.votes for status in (await api.init(force=True))[:2])


async def test_clients_must_agree_on_max_ttl(three: list[ServerProcess], open_quorum: Open) -> None:
    """A shorter quarantine could end while another client's longer lease is still valid."""
    await open_quorum(three, max_ttl=30).init()
    other = open_quorum(three, max_ttl=60)
    with pytest.raises(ConfigMismatch, match="set up with max_ttl 30 s"):
        await other.lock(ttl=5).acquire(wait=0)
    assert {item.trouble for item in await other.init()} == {"set up with max_ttl 30 s"}
    assert all(item.votes for item in await other.init(force=True))
    assert await (await other.lock(ttl=60).acquire()).release()


# The lock API


@each_api
async def test_quorum_lock_has_the_single_server_api(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    api, rival = open_quorum(three, kind), open_quorum(three)
    await api.init()
    lock = api.lock(owner="me")
    lease = await api.call(lock.acquire)
    assert 0 < lease.remaining() <= 10
    assert lease.check(at_least=1) > 1
    holder = await rival.client.lock("x").locked_by()
    assert (holder.owner, holder.fence, holder.waiters) == ("me", lease.fence, 0)
    with pytest.raises(LockTimeout, match="held by 'me'") as result:
        await rival.lock().acquire(wait=0.05)
    assert (result.value.owner, result.value.fence) == ("me", lease.fence)
    assert await rival.lock().try_acquire() is None
    await renewed(lease, 2)
    assert await api.call(lease.release)
    assert await api.call(lease.release)  # A second release is harmless.
    assert await api.call(lock.locked_by) is None
    fences = [await api.within(lock, lambda item: item.fence) for _ in range(3)]
    assert fences == sorted(fences)
    assert fences[0] > lease.fence
    leases = await api.call(api.client.lock_all(["b", "a"]).acquire)
    assert leases.fences.keys() == {"a", "b"}
    await api.call(leases.release)
    for item in (api, rival):
        await item.settled()
    await until_nothing_is_left(api)


async def until_nothing_is_left(api: QuorumAdapter) -> None:
    """Wait until no server stores a holder or a waiter."""
    async with asyncio.timeout(TIMEOUT):
        while await api.left():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@each_api
async def test_a_waiter_is_woken_by_a_majority(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    api, holder = open_quorum(three, kind), open_quorum(three)
    lease = await acquire_everywhere(holder, three)
    waiting = asyncio.create_task(api.call(api.lock(wait=60).acquire))
    with Client.from_url(three[0].url) as client:
        queue = api.lock()._target.keys.queue
        while not client.command("ZCARD", queue):  # noqa: ASYNC110
            await asyncio.sleep(0)
    await lease.release()
    successor = await waiting
    assert successor.fence > lease.fence
    await api.call(successor.release)


async def test_contenders_exclude_each_other(three: list[ServerProcess], open_quorum: Open) -> None:
    apis = [open_quorum(three, kind) for kind in ("async", "threads", "async")]
    await apis[0].init()
    inside, fences = [0], []

    async def work(api: QuorumAdapter) -> None:
        for _ in range(3):
            lease = await api.call(api.lock(wait=120).acquire)
            inside[0] += 1
            assert inside[0] == 1
            fences.append(lease.fence)
            await asyncio.sleep(0)
            inside[0] -= 1
            await api.call(lease.release)

    await asyncio.gather(*(work(api) for api in apis for _ in range(2)))
    assert len(fences) == 18
    assert fences == sorted(set(fences))


@pytest.mark.parametrize("undone", [True, False], ids=["undone", "not undone"])
async def test_random_cancels_leave_nothing_behind_at_any_server(
    three: list[ServerProcess],
    open_quorum: Open,
    monkeypatch: pytest.MonkeyPatch,
    undone: bool,
) -> None:
    api, rng = open_quorum(three, max_ttl=600), random.Random(7)
    await api.init()
    if not undone:
        monkeypatch.setattr(LockBase, "_undo", lambda *_: None)

    async def once(name: str) -> None:
        async with api.lock(name, ttl=600):  # A leaked lock must not expire during the test.
            await asyncio.sleep(0)

    for number in range(150):
        task = asyncio.create_task(once(f"n{number}"))
        for _ in range(rng.randrange(14)):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    await api.settled()
    if undone:
        await until_nothing_is_left(api)
    else:
        assert "l" in await api.left()


@each_api
async def test_renewal_after_release_does_not_recreate_the_lock(
    three: list[ServerProcess], open_quorum: Open, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = open_quorum(three, kind)
    lease = await acquire_everywhere(api, three)
    monkeypatch.setattr(api.renewer, "clean_up", lambda *_: None)  # It would hide the result.
    transport, due, released = api.renewer._transport, threading.Event(), threading.Event()
    maintain = transport.maintain

    def late(renewals: Any, cleanups: Any, within: float) -> list[Any]:
        if renewals:
            due.set()
            released.wait(60)
        return maintain(renewals, cleanups, within)

    monkeypatch.setattr(transport, "maintain", late)
    renew_now(lease)
    await until(due.is_set)
    assert await api.call(lease.release)
    await until_nothing_is_left(api)  # The release waited only for a majority.
    released.set()
    # Wait until the delayed renewal has been rejected.
    await until(lambda: api.renewer.counts["lost"] == 1)
    assert await api.left() == set()


async def test_force_release_ends_the_lease(three: list[ServerProcess], open_quorum: Open) -> None:
    api, operator = open_quorum(three), open_quorum(three)
    lease = await acquire_everywhere(api, three)
    assert (await operator.lock().force_release()).fence == lease.fence
    assert await operator.lock().force_release() is None
    renew_now(lease)
    assert await lease.wait_lost(30)
    assert "0 of 3 servers" in lease.reason
    await api.settled()


def has_vote(server: ServerProcess, lease: Any, *, delete: bool = False) -> bool:
    with Client.from_url(server.url, timeout=20) as client:
        return bool(client.command("DEL" if delete else "EXISTS", lease._target.keys.lock))


async def acquire_everywhere(api: QuorumAdapter, servers: list[ServerProcess]) -> Any:
    await api.init()
    lease = await api.call(api.lock(ttl=30).acquire)
    await until(lambda: all(has_vote(server, lease) for server in servers))
    return lease


@each_api
@pytest.mark.parametrize("mutant", [False, True], ids=["two phases", "control"])
async def test_renewal_does_not_recreate_a_force_released_lock(
    three, open_quorum, kind, mutant, monkeypatch
):
    api = open_quorum(three, kind)
    lease = await acquire_everywhere(api, three)
    monkeypatch.setattr(api.renewer, "clean_up", lambda *_: None)  # It would hide the result.
    if mutant:
        build = protocol._renew_calls
        monkeypatch.setattr(protocol, "_renew_calls", lambda renewal: build(renewal, range(3)))
    await api.call(api.lock().force_release)
    renew_now(lease)
    await until(lambda: lease.lost)
    assert [has_vote(server, lease) for server in three] == [mutant] * 3


async def test_renewal_restores_a_minority_but_cleans_up_after_a_loss(three, open_quorum):
    api = open_quorum(three)
    lease = await acquire_everywhere(api, three)
    for server in three:
        assert has_vote(server, lease, delete=True)
        await renewed(lease)
        assert has_vote(server, lease)
    assert not lease.lost
    for server in three[:2]:
        assert has_vote(server, lease, delete=True)
    renew_now(lease)
    await until(lambda: lease.lost)
    await api.settled()
    assert await api.left() == set()


async def test_closed_quorum_raises_client_closed(
    three: list[ServerProcess], open_quorum: Open
) -> None:
    quorum = AsyncQuorum.from_urls([server.url for server in three], timeout=20)
    lock = quorum.lock("x")
    await quorum.init()
    lease = await lock.acquire()
    await quorum.aclose()
    with pytest.raises(ClientClosed):
        await lock.acquire()
    with pytest.raises(ClientClosed):
        await lease.release()


# Server failures


@each_api
async def test_one_dead_server_is_tolerated_and_logged(
    disposable: list[ServerProcess], open_quorum: Open, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    api = open_quorum(disposable, kind)
    await api.init()
    held = await api.call(api.lock("held").acquire)
    disposable[0].kill()
    await renewed(held, 2)
    lease = await api.call(api.lock().acquire)
    assert await api.call(lease.release)
    assert await api.call(held.release)
    await until(lambda: "server 1" in caplog.text)


@each_api
async def test_one_frozen_server_is_tolerated(
    disposable: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    """The server runs the delayed requests when it resumes. They must leave no lock behind."""
    api = open_quorum(disposable, kind)
    await api.init()
    held = await api.call(api.lock("held").acquire)
    disposable[1].pause()
    try:
        lease = await api.call(api.lock().acquire)
        await renewed(held)
        await api.call(lease.release)
        await api.call(held.release)
    finally:
        disposable[1].resume()
    await api.settled()
    await until_nothing_is_left(api)


async def test_losing_the_majority_cancels_the_holder(
    disposable: list[ServerProcess], open_quorum: Open
) -> None:
    api = open_quorum(disposable)
    await api.init()
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with api.lock(ttl=3) as lease:
            for server in disposable[:2]:
                server.kill()
            await asyncio.Event().wait()
    assert lease.lost
    with pytest.raises(Unavailable, match="of 3 servers replied"):
        await api.lock("other").acquire(wait=0)
    for server in disposable[:2]:
        server.start()  # Closing the quorum waits for its cleanups.


async def test_server_restarted_empty_admits_no_second_holder(
    disposable: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    """The first lease is lost before the quarantine ends, and its token is then rejected."""
    first, second = open_quorum(disposable), open_quorum(disposable)
    await first.init()
    disposable[2].kill()
    lease = await first.lock().acquire()  # Servers 0 and 1 grant it.
    disposable[2].start()
    disposable[0].restart(empty=True)
    with pytest.raises((Unavailable, LockTimeout)):
        await second.lock().acquire(wait=0)
    assert [item.votes for item in await second.client.status()] == [False, True, False]
    end_quarantine(disposable[0], namespace)
    end_quarantine(disposable[2], namespace)
    renew_now(lease)
    assert await lease.wait_lost(60)
    successor = await second.lock().acquire(wait=60)
    assert successor.fence > lease.fence
    async with AsyncClient.from_url(disposable[1].url) as resource:
        await resource.fenced_set("{r}", "new", successor)
        with pytest.raises(FenceRefused):
            await resource.fenced_set("{r}", "old", lease)
    await successor.release()


async def test_server_that_lost_its_aof_tail_is_quarantined(
    open_quorum: Open, namespace: str, tmp_path: Path
) -> None:
    """A power cut under ``everysec`` keeps the incarnation record but loses the vote."""
    with start_servers(3, aof="everysec") as servers:
        api, rival = open_quorum(servers), open_quorum(servers)
        await api.init()
        journal = servers[0].home / "appendonlydir"
        shutil.copytree(journal, tmp_path / "before")
        servers[2].kill()
        lease = await api.lock().acquire()  # Servers 0 and 1 grant it.
        servers[2].start()
        end_quarantine(servers[2], namespace)
        servers[0].kill()
        shutil.rmtree(journal)
        shutil.copytree(tmp_path / "before", journal)
        servers[0].start()
        assert incarnation(servers[0], namespace)["open"] == "1"  # The record alone looks healthy.
        with pytest.raises((Unavailable, LockTimeout)):
            await rival.lock().acquire(wait=0)
        # The other two servers can decide the round before this one has seen it.
        await until(lambda: incarnation(servers[0], namespace)["open"] == "0")
        assert lease.remaining() > 0
        await lease.release()
        await asyncio.gather(api.close(), rival.close())  # Cleanups need the servers.


async def test_server_with_appendfsync_always_skips_quarantine(
    open_quorum: Open, namespace: str
) -> None:
    with start_servers(3, aof="always") as servers:
        api = open_quorum(servers)
        lease = await acquire_everywhere(api, servers)
        for server in servers:
            server.restart()
        await renewed(lease)
        assert await api.lock().try_acquire() is None
        assert await lease.release()
        # A changed identity is accepted only if the record is marked durable.
        with Client.from_url(servers[0].url) as client:
            client.command("HSET", incarnation_key(namespace), "id", "1:2", "durable", "1")
        assert (await api.client.status())[0].votes
        with Client.from_url(servers[0].url) as client:
            client.command("HSET", incarnation_key(namespace), "id", "1:2", "durable", "0")
        assert not (await api.client.status())[0].votes


async def test_missing_incarnation_record_starts_quarantine(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    api = open_quorum(three)
    await api.init()
    for server in three[:2]:
        with Client.from_url(server.url) as client:
            client.command("DEL", incarnation_key(namespace))
    with pytest.raises(Unavailable, match="2 of 3 servers are quarantined"):
        await api.lock().acquire(wait=0)


async def test_quarantine_works_on_redis(open_quorum: Open, namespace: str) -> None:
    with start_servers(3, "redis") as servers:
        api, rival = open_quorum(servers), open_quorum(servers)
        await api.init()
        servers[2].kill()
        lease = await api.lock().acquire()
        servers[2].start()
        servers[0].restart(empty=True)
        with pytest.raises((Unavailable, LockTimeout)):
            await rival.lock().acquire(wait=0)
        assert [item.votes for item in await rival.client.status()] == [False, True, False]
        await lease.release()
        await asyncio.gather(api.close(), rival.close())  # Cleanups need the servers.


async def test_restarted_server_learns_the_highest_fence(
    disposable: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    api = open_quorum(disposable)
    await api.init()
    ahead = 2**52  # A token far ahead of any clock.
    lease = await api.lock().acquire(floor=ahead)
    await lease.release()
    await api.settled()
    disposable[0].restart(empty=True)
    assert not (await api.client.status())[0].votes  # The first request starts the quarantine.
    end_quarantine(disposable[0], namespace)
    await until_all_vote(api)
    assert int(incarnation(disposable[0], namespace)["high"]) >= ahead


# after_restart="wait"


@each_api
async def test_after_restart_wait_quarantines_a_single_server(namespace: str, kind: str) -> None:
    with start_servers(1) as [server]:
        helper = LockAdapter(kind, server.url, namespace)
        client = helper.client
        lock = client.lock("x", ttl=5, after_restart="wait", fair=True)
        with pytest.raises(Unavailable, match="1 of 1 servers are quarantined"):
            await helper.call(lock.acquire, wait=0)
        end_quarantine(server, namespace)
        lease = await helper.call(lock.acquire, wait=0)
        await renewed(lease)
        with pytest.raises(LockTimeout, match="held by"):
            await helper.call(lock.acquire, wait=0)
        server.restart(empty=True)
        with pytest.raises(Unavailable, match="1 of 1 servers are quarantined"):
            await helper.call(lock.acquire, wait=0)
        plain = await helper.call(client.lock("x").acquire, wait=0)  # This ignores the quarantine.
        assert plain.fence > lease.fence
        renew_now(lease)
        await until(lambda: lease.lost)
        await helper.close()


def test_invalid_after_restart_options_are_rejected() -> None:
    client = Client.from_url("redis://h")
    with pytest.raises(Refused, match="max_ttl"):
        client.lock("x", ttl=40, after_restart="wait")
    with pytest.raises(Refused, match="after_restart"):
        client.lock("x", after_restart="perhaps")  # type: ignore[arg-type]


# Processes

ABANDONS_AND_EXITS = """
import sys
from fencepost import Quorum
quorum = Quorum.from_urls(sys.argv[2:], namespace=sys.argv[1], timeout=20)
leases = [quorum.lock(name, ttl=20).acquire() for name in "xyz"]
for lease in leases:
    lease._abandon()
"""
FORKS = """
import os, sys
from fencepost import Quorum
quorum = Quorum.from_urls(sys.argv[2:], namespace=sys.argv[1], timeout=20)
with quorum.lock("x") as lease:
    with quorum.lock("y"):
        pass  # Start the threads before the fork.
    child = os.fork()
    if not child:
        try:
            assert lease.lost and not lease.release()
            assert quorum.lock("x").try_acquire() is None
            with quorum.lock("z"):
                pass
        except BaseException as error:
            print(repr(error), flush=True)
            os._exit(1)
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    lease.check()
    assert quorum.lock("x").locked_by().fence == lease.fence
"""


async def run_in_subprocess(text: str, servers: list[ServerProcess], namespace: str) -> None:
    command = [sys.executable, "-c", text, namespace, *(server.url for server in servers)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    process = await asyncio.create_subprocess_exec(
        *command, env=environment, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    result, _ = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode == 0, result.decode()


async def test_pending_cleanups_run_on_every_server_at_exit(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    """The interpreter can no longer start threads at that point."""
    api = open_quorum(three)
    await api.init()
    await run_in_subprocess(ABANDONS_AND_EXITS, three, namespace)
    assert await api.left() == set()


async def test_forked_child_keeps_parents_lock_and_can_acquire(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    await open_quorum(three).init()
    await run_in_subprocess(FORKS, three, namespace)


async def test_decorator_holds_or_refuses_a_wrapped_async_def(
    three: list[ServerProcess], open_quorum: Open
) -> None:
    api = open_quorum(three)
    await api.init()

    async def try_again() -> None:
        async with api.lock(wait=0):
            pass

    def nested() -> Any:
        return asyncio.create_task(try_again())

    timed = functools.wraps(try_again)(lambda: try_again())
    with pytest.raises(LockTimeout):
        await api.lock(wait=60)(functools.wraps(try_again)(nested))()
    threads = open_quorum(three, "threads")
    with pytest.raises(Refused, match="use AsyncClient"):
        await threads.call(threads.lock("other", wait=60)(timed))


def test_cluster_is_refused_even_as_the_only_server():
    with ServerProcess(port=0) as server, pytest.raises(Refused, match="independent servers"):
        Quorum([f"redis+cluster://127.0.0.1:{server.port}"])
