"""``queue.list_jobs()``."""

import pytest

from fencepost import Refused


def test_pages_cover_plain_and_limited_jobs(client):
    queue = client.jobs("q")
    assert queue.list_jobs() == []
    tasks = [queue.task("plain"), queue.task("limited", concurrency=1)]
    for state, delay in (("ready", 0), ("due", 3600)):
        sent = [task.after(delay).send(n).id for task in tasks for n in range(3)]
        listed = [job.id for first in (0, 2, 4, 6) for job in queue.list_jobs(state, first, 2)]
        assert listed == sent


def test_running_and_dead_jobs(client):
    queue = client.jobs("q")
    seen = []

    @queue.job(retries=0)
    def export():
        seen.extend(queue.list_jobs("running"))
        raise KeyError

    for id in ("export 1/a", "export 2/a"):
        export.named(id).send()
    queue.worker(name="w1", concurrency=1).run(burst=True)
    assert (seen[0].id, seen[0].state, seen[0].worker[:2]) == ("export 1/a", "running", "w1")
    newest, _ = queue.list_jobs("dead", limit=2**70)
    assert (newest.id, newest.tries) == ("export 2/a", 1)
    assert "KeyError" in newest.reason
    assert queue.list_jobs("dead", limit=0) == queue.list_jobs("dead", first=2**70) == []


@pytest.mark.parametrize("encoded", ["not JSON", "[1, 2]"])
async def test_native_job_keeps_arguments_that_resemble_a_django_task(aclient, encoded):
    queue = aclient.jobs("q")
    value = {"path": "a.b", "arguments": encoded, "backend": "default", "enqueued_at": 0}
    await queue.task("resize").send(value, width=3)
    [job] = await queue.list_jobs()
    assert (job.task, job.args, job.kwargs) == ("resize", (value,), {"width": 3})


@pytest.mark.parametrize(("name", "value"), [("state", "done"), ("first", -1), ("limit", "5")])
def test_invalid_argument_is_refused(client, name, value):
    with pytest.raises(Refused, match=name):
        client.jobs("q").list_jobs(**{name: value})
