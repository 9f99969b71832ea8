"""``lock_all`` acquires several locks in sorted order, or none of them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from fencepost import Client
from fencepost.errors import LeaseLost, LockTimeout, Refused
from support.adapters.lock import LockAdapter, each_api, renewed

OpenAdapter = Callable[..., LockAdapter]


@each_api
async def test_all_are_held_with_a_fence_each(api: LockAdapter, rival: LockAdapter) -> None:
    leases = await api.call(api.client.lock_all(["b", "a", "c"]).acquire)
    assert list(leases.fences) == ["a", "b", "c"]
    assert leases["b"].fence == leases.fences["b"]
    assert 0 < leases.check(at_least=1) <= 10
    for name in "abc":
        assert await rival.lock(name).try_acquire() is None
    assert await api.call(leases.release)
    assert leases.released
    assert not leases.lost
    assert await api.keys() == set()


@each_api
@pytest.mark.parametrize("wait", [0, 0.01])
async def test_all_or_none(api: LockAdapter, rival: LockAdapter, wait: float) -> None:
    async with rival.lock("b", owner="the rival"):
        with pytest.raises(LockTimeout, match="the rival"):
            await api.call(api.client.lock_all(["a", "b", "c"], wait=wait).acquire)
        await api.settled()
        for name in "ac":
            assert await rival.lock(name).locked_by() is None
        assert await api.call(api.client.lock_all(["c", "b"]).try_acquire) is None
    await api.settled()
    assert await api.keys() == set()


@pytest.mark.parametrize("names", [[], "abc", ["a", "a"], ["a", None], ["a", ""]])
def test_invalid_names_are_rejected(names: Any) -> None:
    with pytest.raises(Refused):
        Client.from_url("redis://localhost").lock_all(names)


async def test_overlapping_groups_do_not_deadlock(open_adapter: OpenAdapter) -> None:
    apis = [open_adapter("async"), open_adapter("threads")]
    inside: list[str] = []

    async def worker(api: LockAdapter, *names: str) -> None:
        leases = await api.call(api.client.lock_all(names, wait=math.inf).acquire)
        assert not set(names) & set(inside)
        inside.extend(names)
        await asyncio.sleep(0)
        for name in names:
            inside.remove(name)
        await api.call(leases.release)

    async with asyncio.TaskGroup() as group:
        for index in range(12):
            names = ("ab", "ba", "bc", "cba", "ca", "b")[index % 6]
            group.create_task(worker(apis[index % 2], *names))
    assert await apis[0].keys() == set()


@each_api
async def test_block_releases_all_locks(api: LockAdapter) -> None:
    locks = api.client.lock_all(["a", "b"])
    assert len(await api.within(locks, lambda leases: leases.fences)) == 2
    with pytest.raises(KeyError, match="mine"):
        await api.within(locks, lambda leases: {}["mine"])
    assert not locks._blocks._blocks
    assert await api.keys() == set()


@each_api
async def test_lease_released_early_is_ignored_by_check(api: LockAdapter) -> None:
    leases = await api.call(api.client.lock_all(["a", "b"]).acquire)
    await api.call(leases["a"].release)
    assert leases.remaining() == pytest.approx(leases["b"].remaining(), abs=1)
    assert leases.check() > 0
    assert not leases.released
    await api.call(leases["b"].release)
    assert leases.remaining() == 0
    with pytest.raises(LeaseLost, match="released"):
        leases.check()


async def test_self_deadlock_is_rejected(open_adapter: OpenAdapter) -> None:
    api, threads = open_adapter(), open_adapter("threads")
    locks = api.client.lock_all(["a", "b"], wait=0)
    async with locks:
        with pytest.raises(Refused, match="wait for itself"):
            async with locks:
                pytest.fail("it ran")

    def block() -> None:
        sync_locks = threads.client.lock_all(["a", "b"], wait=0)
        with sync_locks, pytest.raises(Refused, match="wait for itself"), sync_locks:
            pytest.fail("it ran")

    await threads.call(block)
    assert await api.keys() == set()


async def test_losing_one_lease_cancels_the_block(rival: LockAdapter) -> None:
    with pytest.raises(LeaseLost, match="'b'"):  # noqa: PT012
        async with rival.client.lock_all(["a", "b"]) as leases:
            await rival.lock("b").force_release()
            await renewed(leases["b"])
            assert leases.lost
            assert leases.remaining() == 0
            await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    await rival.settled()
    assert await rival.keys() == set()


@each_api
async def test_block_error_takes_precedence_over_lease_loss(api: LockAdapter) -> None:
    def body(leases: Any) -> None:
        leases["a"]._lose("simulated loss")
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine") as caught:
        await api.within(api.client.lock_all(["a", "b"]), body)
    assert "simulated loss" in caught.value.__notes__[0]
    await api.settled()
    assert await api.keys() == set()


async def test_loss_while_waiting_fails_the_whole_acquire(rival: LockAdapter) -> None:
    async with rival.lock("b") as other:
        task = asyncio.create_task(rival.client.lock_all(["a", "b"], wait=600).acquire())
        await rival.queued("b", 1)
        [first] = [item for item in rival.renewer.leases() if item.name == "a"]
        await rival.lock("a").force_release()
        await renewed(first)
        await other.release()
        with pytest.raises(LeaseLost, match="'a'"):
            await task
        await rival.settled()
        assert await rival.keys() == set()


async def test_cancel_while_waiting_releases_acquired_locks(rival: LockAdapter) -> None:
    async with rival.lock("b"):
        task = asyncio.create_task(rival.client.lock_all(["a", "b"], wait=600).acquire())
        await rival.queued("b", 1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await rival.settled()
        assert await rival.lock("a").locked_by() is None
    assert await rival.keys() == set()
