"""Celery's chord and chain, with results in Redis. ``send`` returns when they have ended."""

from celery import Celery, chain, chord

from benches.job_apps import PARTS, STEPS, TIMEOUT, check_chain, increment, total, url

app = Celery(__name__, broker=url(), backend=url())
app.conf.update(task_acks_late=True)
step = app.task(increment)
last = app.task(total)


def send(kind: str, id: int) -> None:
    if kind == "parts":
        result = chord([step.s(n) for n in range(PARTS)], last.s()).delay()
    else:
        result = chain(step.s(0), *(step.s() for _ in range(STEPS - 1))).delay()
    check_chain(kind, result.get(timeout=TIMEOUT, interval=0.005))
