"""dramatiq without results. It always acknowledges late."""

import dramatiq
from dramatiq.brokers.redis import RedisBroker

from benches.job_apps import DELAY, url, work

dramatiq.set_broker(RedisBroker(url=url()))
job = dramatiq.actor(work)
send = job.send


def send_later(kind: str, id: int) -> None:
    job.send_with_options(args=(kind, id), delay=DELAY * 1000)
