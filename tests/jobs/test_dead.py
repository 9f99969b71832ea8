"""The ``on_dead`` hooks of a queue."""

from uuid import UUID

import pytest

from fencepost import Refused
from fencepost.jobs import Backoff, Retry, protocol, this_job
from fencepost.jobs.protocol import PollOptions, WorkerIdentity
from fencepost.testing import DueJobs
from support.worlds.jobs import ack_with, make_job


def test_each_hook_gets_the_dead_job_with_its_arguments_and_headers(client):
    queue, seen, headers = client.jobs("q"), [], []
    queue.before_send(lambda task, headers: headers.update(tenant="acme"))
    queue.on_dead(seen.append)

    @queue.on_dead
    async def alert(job):
        headers.append(this_job().headers)

    @queue.job(retries=2, backoff=Backoff(0))
    def charge(order: UUID, note: str):
        raise ValueError("declined")

    charge.named("order: 1").send(UUID(int=1), note="x" * 1000)
    DueJobs(queue).run_due()
    [job] = seen
    assert (job.id, job.task, job.tries) == ("order: 1", "charge", 3)
    assert (job.args, job.kwargs) == ((UUID(int=1),), {"note": "x" * 1000})
    assert job.reason == job.why == "ValueError: declined"
    assert "in charge" in job.traceback
    assert headers == [{"tenant": "acme"}]


def test_hook_gets_crashed_and_unreadable_jobs(client, driver):
    queue, seen, worker = client.jobs("x"), {}, WorkerIdentity("a")
    queue.on_dead(lambda job: seen.update({job.id: (job.args, job.crashes)}))
    driver.add(make_job("crashed", crashes=1), make_job("unknown"))
    driver.take(worker, 1)
    driver.take(worker, 0)
    driver.expire_leases("crashed")
    DueJobs(queue).run_due()
    assert seen == {"crashed": ((1,), 1), "unknown": ((1,), 0)}


@pytest.mark.parametrize("valid", [True, False], ids=["valid claim", "stale claim"])
def test_hook_runs_once_after_a_lost_reply_and_a_crash(client, driver, valid):
    queue, seen, worker = client.jobs("x"), [], WorkerIdentity("a")
    queue.on_dead(seen.append)
    driver.add(make_job("1", lease=3600))
    [claim] = driver.take(worker)
    ack = ack_with(claim if valid else claim._replace(epoch=1), "X")
    for _ in range(2):
        driver.run(
            protocol.poll_call(driver.queue, worker, 0, [ack], options=PollOptions("all", 1))
        )
    queue.dead.discard("1")
    DueJobs(queue).run_due()
    assert [job.id for job in seen] == ["1"] * valid


def test_failing_hook_is_retried_and_does_not_call_itself(client):
    queue = client.jobs("q")

    @queue.on_dead
    def alert(job):
        raise Retry(reason="the pager is down", after=0)

    queue.task("unknown").send()
    DueJobs(queue).run_due()
    dead = {job.task: job.tries for job in queue.dead.list()}
    assert dead == {"unknown": 0, "fencepost.on_dead.1": 61}
    with pytest.raises(Refused, match="one DeadJob"):
        queue.on_dead(lambda: None)
