"""Quorum locks on real servers that are killed, restarted or frozen."""

from __future__ import annotations

import asyncio
import contextlib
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
from fencepost.lock.base import Taker
from support.adapters.lock import LockFace, QuorumFace, hurry, renewed
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.until import until

every_face = pytest.mark.parametrize("kind", ["async", "threads"])
Open = Callable[..., QuorumFace]


@contextlib.contextmanager
def some_servers(
    count: int = 3, binary: str = "valkey", **options: Any
) -> Iterator[list[ServerProcess]]:
    require(binary, find_binary(binary) is not None)
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(ServerProcess(binary, **options)) for _ in range(count)]


@pytest.fixture(scope="module")
def three() -> Iterator[list[ServerProcess]]:
    """Three shared servers. Tests must not stop them."""
    with some_servers() as servers:
        yield servers


@pytest.fixture
def mortal() -> Iterator[list[ServerProcess]]:
    """Three servers that a test may kill."""
    with some_servers() as servers:
        yield servers


@pytest.fixture
async def open_quorum(namespace: str) -> AsyncIterator[Open]:
    made: list[QuorumFace] = []

    def one(servers: list[ServerProcess], kind: str = "async", **options: Any) -> QuorumFace:
        urls = [server.url for server in servers]
        made.append(QuorumFace(kind, urls, namespace, **options))
        return made[-1]

    yield one
    for face in made:
        await face.close()


def incarnation(server: ServerProcess, namespace: str) -> dict[str, str]:
    with Client.from_url(server.url) as client:
        found = client.command("HGETALL", incarnation_key(namespace))
    return {key.decode(): value.decode() for key, value in found.items()}


def end_quarantine(server: ServerProcess, namespace: str) -> None:
    """Make the server's quarantine period elapse."""
    with Client.from_url(server.url) as client:
        client.command("HSET", incarnation_key(namespace), "since", 0)


# Validation


@pytest.mark.parametrize("maker", [AsyncQuorum, Quorum])
def test_invalid_quorum_is_rejected(maker: Any) -> None:
    urls = [f"redis://h{n}:6379" for n in range(3)]
    with pytest.raises(Refused, match="3 servers or more"):
        maker.from_urls(urls[:2])
    with pytest.raises(Refused, match="several servers"):
        maker.from_urls(urls[0])
    with pytest.raises(Refused, match="URLs 1 and 3 lead to one server"):
        maker.from_urls([urls[0], urls[1], "redis://H0:6379/1"])
    for wrong in (0, -1, float("nan"), "1", True):
        with pytest.raises(Refused, match="max_ttl"):
            maker.from_urls(urls, max_ttl=wrong)
    quorum = maker.from_urls(urls, max_ttl=5)
    with pytest.raises(Refused, match="longer than the quorum's max_ttl"):
        quorum.lock("x", ttl=6)
    with pytest.raises(Refused, match="needs one queue"):
        quorum.lock("x", ttl=1, fair=True)


@every_face
async def test_two_addresses_of_one_server_are_rejected(
    open_quorum: Open, kind: str
) -> None:
    with some_servers(2, port=0) as servers:
        urls = [servers[0].url, servers[0].unix_url, servers[1].url]
        face = QuorumFace(kind, urls, "twins")
        try:
            twins = "addresses 1 and 2 of the quorum lead to one"
            for ask in (face.client.init, face.client.standing):
                with pytest.raises(Refused, match=twins):
                    await face.call(ask)
            for server in servers:  # Initialize each server separately.
                async with AsyncQuorum([server.url], namespace="twins") as one:
                    await one.init()
            # noqa: PT012  # A round can end before both reply.
            with pytest.raises(Refused, match=twins):  # noqa: PT012
                for _ in range(3):
                    lease = await face.call(face.lock().acquire)
                    await face.call(lease.release)
            await face.settled()
            await until_nothing_is_left(face)
        finally:
            await face.close()


async def test_server_without_info_does_not_vote(three: list[ServerProcess], namespace: str) -> None:
    """Its restarts could not be detected."""
    for server in three:
        with Client.from_url(server.url) as client:
            client.command("ACL", "SETUSER", "shy", "on", ">p", "~*", "&*", "+@all", "-info")
    urls = [server.url.replace("unix://", "unix://shy:p@") for server in three]
    async with AsyncQuorum.from_urls(urls, namespace=namespace) as quorum:
        with pytest.raises(Refused, match="forbids INFO"):
            await quorum.lock("x").try_acquire()


# A new quorum


@every_face
async def test_new_quorum_is_quarantined_until_init(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    face = open_quorum(three, kind)
    with pytest.raises(Unavailable, match="servers came back"):
        await face.call(face.lock().acquire, wait=0)
    assert [one.votes for one in await face.call(face.client.standing)] == [False] * 3
    assert [one.votes for one in await face.init()] == [True] * 3
    lease = await face.call(face.lock().acquire, wait=0)
    assert await face.call(lease.release)


@every_face
async def test_new_quorum_votes_after_max_ttl(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    face = open_quorum(three, kind, max_ttl=0.3)
    lease = await face.call(face.lock(ttl=0.3, wait=60).acquire)
    assert lease.fence > 10**15
    await face.call(lease.release)
    assert all(one.votes for one in await face.call(face.client.standing))


async def test_clients_must_agree_on_max_ttl(
    three: list[ServerProcess], open_quorum: Open
) -> None:
    """A shorter quarantine could end while another client's longer lease is still valid."""
    await open_quorum(three, max_ttl=30).init()
    other = open_quorum(three, max_ttl=60)
    with pytest.raises(ConfigMismatch, match="born with max_ttl 30 s"):
        await other.lock(ttl=5).acquire(wait=0)
    assert {one.trouble for one in await other.init()} == {"was born with max_ttl 30 s"}
    assert all(one.votes for one in await other.init(anew=True))
    assert await (await other.lock(ttl=60).acquire()).release()


# The lock API


@every_face
async def test_quorum_lock_has_the_single_server_api(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    face, rival = open_quorum(three, kind), open_quorum(three)
    await face.init()
    lock = face.lock(owner="me")
    lease = await face.call(lock.acquire)
    assert 0 < lease.remaining() <= 10
    assert lease.check(at_least=1) > 1
    holder = await rival.client.lock("x").locked_by()
    assert (holder.owner, holder.fence, holder.waiters) == ("me", lease.fence, 0)
    with pytest.raises(LockTimeout, match="held by 'me'") as told:
        await rival.lock().acquire(wait=0.05)
    assert (told.value.owner, told.value.fence) == ("me", lease.fence)
    assert await rival.lock().try_acquire() is None
    await renewed(lease, 2)
    assert await face.call(lease.release)
    assert await face.call(lease.release)  # A second release is harmless.
    assert await face.call(lock.locked_by) is None
    fences = [await face.within(lock, lambda one: one.fence) for _ in range(3)]
    assert fences == sorted(fences)
    assert fences[0] > lease.fence
    several = await face.call(face.client.lock_all(["b", "a"]).acquire)
    assert several.fences.keys() == {"a", "b"}
    await face.call(several.release)
    for one in (face, rival):
        await one.settled()
    await until_nothing_is_left(face)


async def until_nothing_is_left(face: QuorumFace) -> None:
    """Wait until no server stores a holder or a waiter."""
    while await face.left():  # noqa: ASYNC110  # noqa: ASYNC110
        await asyncio.sleep(0)


@every_face
async def test_a_waiter_is_woken_by_a_majority(
    three: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    face, holder = open_quorum(three, kind), open_quorum(three)
    await face.init()
    lease = await holder.lock().acquire()
    waiting = asyncio.create_task(face.call(face.lock(wait=60).acquire))
    with Client.from_url(three[0].url) as client:
        queue = face.lock()._place.keys.queue
        while not client.command("ZCARD", queue):  # noqa: ASYNC110
            await asyncio.sleep(0)
    await lease.release()
    taken = await waiting
    assert taken.fence > lease.fence
    await face.call(taken.release)


async def test_contenders_exclude_each_other(
    three: list[ServerProcess], open_quorum: Open
) -> None:
    faces = [open_quorum(three, kind) for kind in ("async", "threads", "async")]
    await faces[0].init()
    inside, fences = [0], []

    async def work(face: QuorumFace) -> None:
        for _ in range(3):
            lease = await face.call(face.lock(wait=120).acquire)
            inside[0] += 1
            assert inside[0] == 1
            fences.append(lease.fence)
            await asyncio.sleep(0)
            inside[0] -= 1
            await face.call(lease.release)

    await asyncio.gather(*(work(face) for face in faces for _ in range(2)))
    assert len(fences) == 18
    assert fences == sorted(set(fences))


@pytest.mark.parametrize("undone", [True, False], ids=["undone", "not undone"])
async def test_random_cancels_leave_nothing_behind_at_any_server(
    three: list[ServerProcess],
    open_quorum: Open,
    monkeypatch: pytest.MonkeyPatch,
    undone: bool,
) -> None:
    face, dice = open_quorum(three), random.Random(7)
    await face.init()
    if not undone:
        monkeypatch.setattr(Taker, "_give_up", lambda *_: None)

    async def once(name: str) -> None:
        async with face.lock(name, ttl=20):
            await asyncio.sleep(0)

    for number in range(150):
        task = asyncio.create_task(once(f"n{number}"))
        for _ in range(dice.randrange(14)):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    await face.settled()
    if undone:
        await until_nothing_is_left(face)
    else:
        assert "l" in await face.left()


@every_face
async def test_renewal_after_release_does_not_recreate_the_lock(
    three: list[ServerProcess], open_quorum: Open, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    face = open_quorum(three, kind)
    await face.init()
    lease = await face.call(face.lock().acquire)
    tender, due, given_back = face.keeper._tender, threading.Event(), threading.Event()
    tend = tender.tend

    def late(renewals: Any, endings: Any, within: float) -> list[Any]:
        if renewals:
            due.set()
            given_back.wait(60)
        return tend(renewals, endings, within)

    monkeypatch.setattr(tender, "tend", late)
    hurry(lease)
    await until(due.is_set)
    assert await face.call(lease.release)
    given_back.set()
    # Wait until the delayed renewal has been rejected.
    await until(lambda: face.keeper.counts["lost"] == 1)
    assert await face.left() == set()


async def test_force_release_ends_the_lease(three: list[ServerProcess], open_quorum: Open) -> None:
    face, operator = open_quorum(three), open_quorum(three)
    await face.init()
    lease = await face.lock(owner="me").acquire()
    assert (await operator.lock().force_release()).owner == "me"
    assert await operator.lock().force_release() is None
    hurry(lease)
    assert await lease.wait_lost(30)
    assert "0 of 3 servers still know it" in lease.why
    await face.settled()


async def test_closed_quorum_raises_client_closed(three: list[ServerProcess], open_quorum: Open) -> None:
    quorum = AsyncQuorum.from_urls([server.url for server in three])
    lock = quorum.lock("x")
    await quorum.init()
    lease = await lock.acquire()
    await quorum.aclose()
    with pytest.raises(ClientClosed):
        await lock.acquire()
    with pytest.raises(ClientClosed):
        await lease.release()


# Server failures


@every_face
async def test_one_dead_server_is_tolerated_and_logged(
    mortal: list[ServerProcess], open_quorum: Open, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    face = open_quorum(mortal, kind)
    await face.init()
    held = await face.call(face.lock("held").acquire)
    mortal[0].kill()
    await renewed(held, 2)
    lease = await face.call(face.lock().acquire)
    assert await face.call(lease.release)
    assert await face.call(held.release)
    await until(lambda: "server 1 of the quorum does not answer" in caplog.text)


@every_face
async def test_one_frozen_server_is_tolerated(
    mortal: list[ServerProcess], open_quorum: Open, kind: str
) -> None:
    """The server runs the delayed requests when it resumes. They must leave no lock behind."""
    face = open_quorum(mortal, kind)
    await face.init()
    held = await face.call(face.lock("held").acquire)
    mortal[1].pause()
    try:
        lease = await face.call(face.lock().acquire)
        await renewed(held)
        await face.call(lease.release)
        await face.call(held.release)
    finally:
        mortal[1].resume()
    await face.settled()
    await until_nothing_is_left(face)


async def test_losing_the_majority_cancels_the_holder(
    mortal: list[ServerProcess], open_quorum: Open
) -> None:
    face = open_quorum(mortal)
    await face.init()
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with face.lock(ttl=3) as lease:
            for server in mortal[:2]:
                server.kill()
            await asyncio.Event().wait()
    assert lease.lost
    with pytest.raises(Unavailable, match="of 3 servers answered, 2 are needed"):
        await face.lock("other").acquire(wait=0)


async def test_server_restarted_empty_admits_no_second_holder(
    mortal: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    """The first lease is lost before the quarantine ends, and its token is then rejected."""
    first, second = open_quorum(mortal), open_quorum(mortal)
    await first.init()
    mortal[2].kill()
    lease = await first.lock().acquire()  # Servers 0 and 1 grant it.
    mortal[2].start()
    mortal[0].restart(empty=True)
    with pytest.raises((Unavailable, LockTimeout)):
        await second.lock().acquire(wait=0)
    assert [one.votes for one in await second.client.standing()] == [False, True, False]
    end_quarantine(mortal[0], namespace)
    end_quarantine(mortal[2], namespace)
    hurry(lease)
    assert await lease.wait_lost(60)
    taken = await second.lock().acquire(wait=60)
    assert taken.fence > lease.fence
    async with AsyncClient.from_url(mortal[1].url) as resource:
        await resource.fenced_set("{r}", "new", taken)
        with pytest.raises(FenceRefused):
            await resource.fenced_set("{r}", "old", lease)
    await taken.release()


async def test_server_that_lost_its_aof_tail_is_quarantined(
    open_quorum: Open, namespace: str, tmp_path: Path
) -> None:
    """A power cut under ``everysec`` keeps the incarnation record but loses the vote."""
    with some_servers(3, aof="everysec") as servers:
        face, rival = open_quorum(servers), open_quorum(servers)
        await face.init()
        journal = servers[0].home / "appendonlydir"
        shutil.copytree(journal, tmp_path / "before")
        servers[2].kill()
        lease = await face.lock().acquire()  # Servers 0 and 1 grant it.
        servers[2].start()
        end_quarantine(servers[2], namespace)
        servers[0].kill()
        shutil.rmtree(journal)
        shutil.copytree(tmp_path / "before", journal)
        servers[0].start()
        assert incarnation(servers[0], namespace)["open"] == "1"  # The record alone looks healthy.
        with pytest.raises((Unavailable, LockTimeout)):
            await rival.lock().acquire(wait=0)
        assert incarnation(servers[0], namespace)["open"] == "0"
        assert lease.remaining() > 0
        await lease.release()


async def test_server_with_appendfsync_always_skips_quarantine(
    open_quorum: Open, namespace: str
) -> None:
    with some_servers(3, aof="always") as servers:
        face = open_quorum(servers)
        await face.init()
        lease = await face.lock().acquire()
        for server in servers:
            server.restart()
        await renewed(lease)
        assert await face.lock().try_acquire() is None
        assert await lease.release()
        # A changed identity is accepted only if the record is marked durable.
        with Client.from_url(servers[0].url) as client:
            client.command("HSET", incarnation_key(namespace), "id", "1:2", "durable", "1")
        assert (await face.client.standing())[0].votes
        with Client.from_url(servers[0].url) as client:
            client.command("HSET", incarnation_key(namespace), "id", "1:2", "durable", "0")
        assert not (await face.client.standing())[0].votes


async def test_missing_incarnation_record_starts_quarantine(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    face = open_quorum(three)
    await face.init()
    for server in three[:2]:
        with Client.from_url(server.url) as client:
            client.command("DEL", incarnation_key(namespace))
    with pytest.raises(Unavailable, match="2 of 3 servers came back"):
        await face.lock().acquire(wait=0)


async def test_quarantine_works_on_redis(open_quorum: Open, namespace: str) -> None:
    with some_servers(3, "redis") as servers:
        face, rival = open_quorum(servers), open_quorum(servers)
        await face.init()
        servers[2].kill()
        lease = await face.lock().acquire()
        servers[2].start()
        servers[0].restart(empty=True)
        with pytest.raises((Unavailable, LockTimeout)):
            await rival.lock().acquire(wait=0)
        assert [one.votes for one in await rival.client.standing()] == [False, True, False]
        await lease.release()


async def test_restarted_server_learns_the_highest_fence(
    mortal: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    face = open_quorum(mortal)
    await face.init()
    ahead = 2**52  # A token far ahead of any clock.
    lease = await face.lock().acquire(floor=ahead)
    await lease.release()
    await face.settled()
    mortal[0].restart(empty=True)
    assert not (await face.client.standing())[0].votes  # The first request starts the quarantine.
    end_quarantine(mortal[0], namespace)
    for _ in range(20):  # Its reply may arrive after the round, and then counts in the next one.
        await (await face.lock("other").acquire(wait=60)).release()
        if (await face.client.standing())[0].votes:
            break
    assert int(incarnation(mortal[0], namespace)["high"]) >= ahead


# after_restart="wait"


@every_face
async def test_after_restart_wait_quarantines_a_single_server(namespace: str, kind: str) -> None:
    with some_servers(1) as [server]:
        helper = LockFace(kind, server.url, namespace)
        client = helper.client
        lock = client.lock("x", ttl=5, after_restart="wait", fair=True)
        with pytest.raises(Unavailable, match="1 of 1 servers came back"):
            await helper.call(lock.acquire, wait=0)
        end_quarantine(server, namespace)
        lease = await helper.call(lock.acquire, wait=0)
        await renewed(lease)
        with pytest.raises(LockTimeout, match="held by"):
            await helper.call(lock.acquire, wait=0)
        server.restart(empty=True)
        with pytest.raises(Unavailable, match="1 of 1 servers came back"):
            await helper.call(lock.acquire, wait=0)
        plain = await helper.call(client.lock("x").acquire, wait=0)  # This ignores the quarantine.
        assert plain.fence > lease.fence
        hurry(lease)
        await until(lambda: lease.lost)
        await helper.close()


def test_invalid_after_restart_options_are_rejected() -> None:
    client = Client.from_url("redis://h")
    with pytest.raises(Refused, match="longer than max_ttl"):
        client.lock("x", ttl=40, after_restart="wait")
    with pytest.raises(Refused, match="after_restart is"):
        client.lock("x", after_restart="perhaps")  # type: ignore[arg-type]


# Processes

GIVES_UP_AND_ENDS = """
import sys
from fencepost import Quorum
quorum = Quorum.from_urls(sys.argv[2:], namespace=sys.argv[1])
leases = [quorum.lock(name, ttl=20).acquire() for name in "xyz"]
for lease in leases:
    lease._abandon()
"""
FORKS = """
import os, sys
from fencepost import Quorum
quorum = Quorum.from_urls(sys.argv[2:], namespace=sys.argv[1])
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
    words = [sys.executable, "-c", text, namespace, *(server.url for server in servers)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    process = await asyncio.create_subprocess_exec(
        *words, env=environment, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    told, _ = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode == 0, told.decode()


async def test_pending_cleanups_run_on_every_server_at_exit(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    """The interpreter can no longer start threads at that point."""
    face = open_quorum(three)
    await face.init()
    await run_in_subprocess(GIVES_UP_AND_ENDS, three, namespace)
    assert await face.left() == set()


async def test_forked_child_keeps_parents_lock_and_can_acquire(
    three: list[ServerProcess], open_quorum: Open, namespace: str
) -> None:
    await open_quorum(three).init()
    await run_in_subprocess(FORKS, three, namespace)
