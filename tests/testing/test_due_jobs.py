"""``DueJobs`` gives the same result on a slow machine."""

import time

from fencepost.jobs import Backoff
from fencepost.testing import DueJobs


class SlowDueJobs(DueJobs):
    def run_due(self):
        attempts = super().run_due()
        time.sleep(0.1)  # The retry becomes due after the worker's last poll.
        return attempts


def test_retry_that_becomes_due_between_two_steps_does_not_end_the_advance(client):
    queue = client.jobs("mail")

    @queue.job(retries=3, backoff=Backoff(0.09, factor=1, jitter=0))
    def send() -> None:
        raise OSError

    send.send()
    assert SlowDueJobs(queue).advance(days=1) == 4
