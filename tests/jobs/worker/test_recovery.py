"""Outages and shutdowns neither repeat finished jobs nor count as crashes."""

import asyncio
import threading

import pytest

from fencepost import Unavailable
from fencepost._core.port import run_sync
from fencepost.jobs import protocol
from fencepost.jobs.protocol import PollOptions, WorkerIdentity
from fencepost.jobs.worker import loop
from support.until import until, until_sync
from support.worlds.jobs import QueueDriver, done, make_job


def lapse_after_last_poll(driver, worker, job):
    driver.client.command("ZADD", driver.keys.alive, 1, worker)
    driver.client.command("ZADD", driver.keys.claimed, 2, job)


@pytest.mark.parametrize(("reclaims", "accepted"), [("seen", True), ("all", False)])
def test_poll_that_an_outage_delayed_reclaims_nothing(driver, reclaims, accepted):
    worker, options = WorkerIdentity("a"), PollOptions(reclaims)
    driver.add(make_job("finished"), make_job("hung"))
    finished, _ = driver.take(worker)
    for job in ("finished", "hung"):
        lapse_after_last_poll(driver, "a", job)
    for acks in ([], [done(finished)]):
        reply = run_sync(protocol.turn(driver.io, driver.queue, worker, 0, acks, options=options))
    assert (reply.applied, driver.state("hung")) == ((accepted,), "ready")


@pytest.mark.parametrize("recovery_time", [3600, 0], ids=["waits", "control"])
async def test_worker_lets_others_report_after_an_outage(
    aclient, driver, monkeypatch, recovery_time
):
    monkeypatch.setattr(loop, "RECOVERY_TIME", recovery_time)
    monkeypatch.setattr(loop, "POLL_INTERVAL", 0.01)
    other, outage, turn = WorkerIdentity("other"), asyncio.Event(), protocol.turn
    driver.add(make_job("1", lease=3600))
    [claim] = driver.take(other)

    async def fails_once(io, queue, worker, *args, **options):
        if outage.is_set():
            outage.clear()
            assert options["should_retry"](Unavailable("the server is down"))
            lapse_after_last_poll(driver, worker.name, "1")
        return await turn(io, queue, worker, *args, **options)

    monkeypatch.setattr(protocol, "turn", fails_once)
    async with aclient.jobs("x").worker() as worker:
        await until(lambda: worker.counts["turns"])
        outage.set()
        polls = worker.counts["turns"]
        await until(lambda: worker.counts["turns"] > polls + 4)
    assert driver.turn(other, 0, done(claim)).applied == (bool(recovery_time),)


@pytest.mark.parametrize("stopping", [True, False], ids=["stopping", "control"])
def test_claim_that_is_lost_during_a_shutdown_is_no_crash(client, stopping):
    queue, driver = client.jobs("x"), QueueDriver(client)
    started, proceed = threading.Event(), threading.Event()

    @queue.job(crashes=1, lease=3600)
    async def blocks_the_loop():
        started.set()
        proceed.wait(120)

    handle = blocks_the_loop.send()
    with queue.worker() as worker:
        assert started.wait(60)
        driver.run(protocol.confirm_call(driver.queue, WorkerIdentity(worker.name, 1)))
        if stopping:
            claim = client.command("HGET", driver.keys.claims, handle.id)
            worker.stop()
            until_sync(lambda: client.command("HGET", driver.keys.claims, handle.id) != claim)
        driver.expire_leases(handle.id)
        driver.turn(WorkerIdentity("other"), 0)
        status = handle.status()
        proceed.set()
    assert status.state == ("ready" if stopping else "dead")
    assert status.counts.crashes + status.counts.unseen == (not stopping)


def test_stopping_worker_cannot_mark_a_newer_claim(driver):
    worker = WorkerIdentity("a")
    driver.add(make_job("1"))
    [claim] = driver.take(worker)
    run_sync(protocol.mark_stopping(driver.io, driver.queue, [("1", claim.epoch - 1), ("gone", 1)]))
    driver.expire_leases("1")
    assert driver.take(worker)[0].counts.crashes == 1
