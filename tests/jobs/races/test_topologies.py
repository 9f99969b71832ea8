"""Queues during a failover and during a slot migration."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from fencepost import AsyncClient
from fencepost.errors import LeaseLost
from fencepost.jobs import this_job
from fencepost.wire.cluster.slots import slot_of
from support.require import require
from support.servers.replicas import Pair
from support.servers.valkey import find_binary
from support.until import TIMEOUT, until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from support.servers.cluster import ClusterProcess

JOBS = 20


@pytest.fixture
def pair() -> Iterator[Pair]:
    require("valkey", find_binary("valkey") is not None)
    with Pair() as pair:
        yield pair


async def test_running_jobs_finish_on_the_new_primary(pair: Pair) -> None:
    """The claims were replicated, so each job runs once."""
    async with AsyncClient.from_url(pair.url, timeout=TIMEOUT) as client:
        mail = client.jobs("mail")
        begun: list[int] = []
        go = asyncio.Event()

        @mail.job(lease=TIMEOUT)
        async def work(number: int) -> int:
            begun.append(number)
            await go.wait()
            return number

        handles = await mail.add_many([work.message(number) for number in range(JOBS)])
        async with mail.worker(concurrency=JOBS // 2) as worker:
            await until(lambda: len(begun) == JOBS // 2)
            await asyncio.to_thread(pair.caught_up)
            await asyncio.to_thread(pair.fail_over)
            go.set()
            assert [await handle.result(wait=TIMEOUT) for handle in handles] == list(range(JOBS))
        assert sorted(begun) == list(range(JOBS))
        assert worker.counts["refused"] == 0


async def test_claims_that_a_failover_lost_are_refused_and_the_jobs_run_again(pair: Pair) -> None:
    async with AsyncClient.from_url(pair.url, timeout=TIMEOUT) as client:
        mail = client.jobs("mail")
        # These are sets, because a stalled machine may lose claims and repeat jobs.
        begun, cancelled, ended = set[int](), set[int](), set[int]()
        failed_over = asyncio.Event()

        @mail.job(lease=3)
        async def work(number: int) -> None:
            if failed_over.is_set():
                ended.add(number)
                return
            begun.add(number)
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                with pytest.raises(LeaseLost):
                    this_job().check()
                cancelled.add(number)
                raise

        await mail.add_many([work.message(number) for number in range(JOBS)])
        await asyncio.to_thread(pair.caught_up)
        await asyncio.to_thread(pair.fall_behind)
        async with mail.worker(concurrency=JOBS):
            await until(lambda: len(begun) == JOBS)
            failed_over.set()
            await asyncio.to_thread(pair.fail_over)
            await until(lambda: len(ended) == JOBS)
        assert cancelled == ended == set(range(JOBS))
        assert (await mail.count()).dead == 0


async def test_queue_works_while_its_slot_moves(cluster: ClusterProcess, namespace: str) -> None:
    async with AsyncClient.from_url(cluster.url, namespace=namespace, timeout=TIMEOUT) as client:
        mail = client.jobs("mail")
        ran: list[int] = []

        @mail.job(lease=TIMEOUT)
        async def work(number: int) -> int:
            ran.append(number)
            return number

        slot = slot_of(mail.binding.context.keys.bodies)
        home = cluster.owner(slot)
        async with mail.worker(concurrency=5):
            for to in ((home + 1) % 3, home):
                sent = [work.message(number) for number in range(JOBS)]
                handles = await mail.add_many(sent)
                later = await work.after(seconds=0.2).send(JOBS)
                await asyncio.to_thread(cluster.move, slot, to)
                for number, handle in enumerate([*handles, later]):
                    assert await handle.result(wait=TIMEOUT) == number
        assert sorted(ran) == sorted([*range(JOBS + 1)] * 2)
