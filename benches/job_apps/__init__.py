"""The same sync job in each library. A sender and a worker import the same module.

Each module has ``send(kind, id)``, and most have ``send_later(kind, id)``. The environment gives
the server's URL, and the file in which workers record their jobs.
"""

import os
import struct
import time
from functools import cache

DELAY = 3000
"""The seconds for which ``send_later`` delays a job. They are below Celery's visibility timeout."""
RECORD = struct.Struct("qd")
"""The id of a job, and the time at which it ended."""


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
    os.write(_log(), RECORD.pack(id, time.time()))
