"""Chains beside Celery's chord and chain."""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

from benches.job_workers import running
from benches.rounds import Row, Settings, compare
from benches.sync_jobs import PROCESSES, THREADS

PEERS = ("Celery",)
WORKS = {"parts": "1,000 parts and a last job", "series": "20 steps in a row"}
SETUPS = {
    "fencepost": replace(THREADS["fencepost"], app="fencepost_chains"),
    "Celery threads": replace(THREADS["Celery"], app="celery_chains"),
    "Celery processes": replace(PROCESSES["Celery"], app="celery_chains"),
}


def run(settings: Settings) -> Iterator[Row]:
    """Measure one chain at a time, from its sending to the arrival of its result."""
    with ExitStack() as stack:
        workers = {name: stack.enter_context(running(setup)) for name, setup in SETUPS.items()}
        for kind, work in WORKS.items():
            with ExitStack() as senders:
                contestants = {
                    name: senders.enter_context(worker.round_trips(kind))
                    for name, worker in workers.items()
                }
                yield compare(work, contestants, settings.with_half_the_rounds())
