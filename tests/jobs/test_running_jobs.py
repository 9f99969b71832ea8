"""What a listing says about a job that is running."""

import pytest

from fencepost.jobs.protocol import WorkerIdentity
from support.worlds.jobs import QueueDriver, make_job


@pytest.mark.parametrize("selection", [{}, {"task": "task"}], ids=["listed", "found"])
def test_running_job_names_its_worker(client, selection):
    driver = QueueDriver(client)
    driver.add(make_job("a"))
    driver.take(WorkerIdentity("web-1"))
    [job] = client.jobs("x").list_jobs("running", **selection)
    assert job.worker == "web-1"
