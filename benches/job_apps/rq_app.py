"""RQ with its defaults, which store results."""

from datetime import timedelta
from functools import partial

from redis import Redis
from rq import Queue

from benches.job_apps import DELAY, url, work

queue = Queue(connection=Redis.from_url(url()))
send = partial(queue.enqueue, work)
send_later = partial(queue.enqueue_in, timedelta(seconds=DELAY), work)
