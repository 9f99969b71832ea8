"""The same sync job in each library. A sender and a worker import the same module.

Each module has ``send(kind, id)``, and most have ``send_later(kind, id)``. The environment gives
the server's URL, and the file in which workers record their jobs.
"""

import os
import struct
import time
from functools import cache

CUSTOMERS = 100_000
"""The rows of the table that a job of the kind ``query`` reads."""
DELAY = 3000
"""The seconds for which ``send_later`` delays a job. They are below Celery's visibility timeout."""
RECORD = struct.Struct("qd")
"""The id of a job, and the time at which it ended."""
PARTS = 1000
STEPS = 20
"""The size of a chain of the kind ``parts``, and of one of the kind ``series``."""
TIMEOUT = 60


def url() -> str:
    return os.environ["BENCH_URL"]


@cache
def _log() -> int:
    return os.open(os.environ["BENCH_LOG"], os.O_WRONLY | os.O_APPEND)


def work(kind: str, id: int) -> None:
    if kind == "sleep":
        time.sleep(0.01)
    elif kind == "cache":
        from django.core.cache import caches

        caches["default"].get("price")
    elif kind == "query":
        from benches.job_apps.models import Customer

        Customer.objects.get(pk=1 + id % CUSTOMERS)
    os.write(_log(), RECORD.pack(id, time.time()))


def increment(number: int) -> int:
    return number + 1


def total(numbers: list[int]) -> int:
    return sum(numbers)


def check_chain(kind: str, result: int) -> None:
    expected = PARTS * (PARTS + 1) // 2 if kind == "parts" else STEPS
    if result != expected:
        raise RuntimeError(f"a chain of the kind {kind} returned {result}, and not {expected}")
