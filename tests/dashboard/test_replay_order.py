"""The order in which a bulk replay returns dead jobs to their queue."""

import html
import re

from fencepost.jobs.protocol import WorkerIdentity
from support.worlds.jobs import QueueDriver, ack_with, make_job


async def test_job_that_died_first_is_replayed_first(http, client):
    queue = QueueDriver(client)
    worker = WorkerIdentity("w")
    queue.add(*map(make_job, "abc"))
    deaths = [ack_with(claim, "X", 3_600_000, "bad") for claim in queue.take(worker, 3)]
    queue.turn(worker, 0, *deaths)
    client.command("ZADD", queue.keys.dead, 1, "b", 2, "c", 3, "a")

    review = (await http.get("/queue/review?name=x&action=replay&task=task")).text
    target = html.unescape(re.search(r'action="/ops([^"]+)"', review)[1])
    jobs = re.search(r'name="jobs" value="([^"]+)"', review)[1]
    (await http.post(target, data={"jobs": jobs})).raise_for_status()
    assert [job.id for job in client.jobs("x").list_jobs()] == ["b", "c", "a"]
