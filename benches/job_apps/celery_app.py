"""Celery, which acknowledges late, so that a job survives its worker.

With ``BENCH_RESULTS``, it stores the start and the result of each task, as Django's tasks require.
"""

import os

from celery import Celery

from benches.job_apps import DELAY, url, work

app = Celery(__name__, broker=url())
app.conf.update(task_acks_late=True, task_ignore_result=True)
if "BENCH_RESULTS" in os.environ:
    app.conf.update(result_backend=url(), task_ignore_result=False, task_track_started=True)
app.conf.CELERY_DB_REUSE_MAX = 10**6  # Otherwise it closes Django's connections around each job.
job = app.task(work)
send = job.delay


def send_later(kind: str, id: int) -> None:
    job.apply_async((kind, id), countdown=DELAY)
