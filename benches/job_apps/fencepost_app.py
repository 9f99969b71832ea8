"""fencepost with its defaults, which store results and acknowledge late."""

from benches.job_apps import DELAY, url, work
from fencepost import Client

queue = Client.from_url(url()).jobs("default")
job = queue.job()(work)
send = job.send
LATER_BATCH = 1000


def send_later(kind: str, id: int) -> None:
    """Send a whole batch, so that the benchmark has time for all of the delayed jobs."""
    delayed = job.after(seconds=DELAY)
    queue.add_many([delayed.message(kind, id) for _ in range(LATER_BATCH)])
