"""Time from ``fencepost serve`` to the first page, and until a viral activity is reported as hot."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any, Final

from benches.runner import Case, Row, Scale

_MAIN: Final = "from fencepost.cli import main; main()"
_LIMIT: Final = 60.0
CALLERS: Final = 8
HOT: Final = "20"  # Calls per second. The callers reach this even on a busy machine.
HOT_AIM: Final = 2.0  # seconds


@contextlib.contextmanager
def _serving(data: Path, *options: str) -> Iterator[tuple[float, str]]:
    """Start campus, and yield the seconds until it served a page and its URL."""
    env = {key: value for key, value in os.environ.items() if not key.startswith("FENCEPOST_")}
    start = time.perf_counter()
    process = subprocess.Popen(
        [sys.executable, "-c", _MAIN, "serve", "--port", "0", "--data", str(data), *options],
        stdout=subprocess.PIPE,
        text=True,
        env={**env, "PYTHONUNBUFFERED": "1"},
        start_new_session=True,
    )
    assert process.stdout is not None
    try:
        ready, _, _ = select.select([process.stdout], [], [], _LIMIT)
        line = process.stdout.readline() if ready else ""
        found = re.search(r"http://\S+", line)
        if found is None:
            raise RuntimeError(f"fencepost serve printed {line!r} instead of its URL")
        while True:
            with contextlib.suppress(OSError), urllib.request.urlopen(found[0], timeout=5) as page:
                page.read()
                break
            if time.perf_counter() - start > _LIMIT or process.poll() is not None:
                raise RuntimeError("fencepost serve showed no page")
            time.sleep(0.002)
        yield time.perf_counter() - start, found[0].rstrip("/")
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(20)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()


def _page(scale: Scale) -> list[Row]:
    first, again = [], []
    for _ in range(scale.rounds // 2):
        with tempfile.TemporaryDirectory(prefix="fpb-") as home:
            with _serving(Path(home) / "data") as (seconds, _):
                first.append(seconds)
            with _serving(Path(home) / "data") as (seconds, _):
                again.append(seconds)
    return [
        Row("serve: first page, new data", "s", statistics.median(first)),
        Row("serve: first page, existing data", "s", statistics.median(again)),
    ]


def _request(url: str, method: str = "GET") -> Any:
    with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=30) as response:
        return json.load(response)


def _viral(scale: Scale) -> list[Row]:
    """Send 90% of all likes to one activity, and time how soon ``/api/hot`` reports it."""
    took = []
    for _ in range(scale.rounds // 2):
        with (
            tempfile.TemporaryDirectory(prefix="fpb-") as home,
            _serving(Path(home) / "data", "--hot", HOT) as (_, url),
            ThreadPoolExecutor(CALLERS) as pool,
        ):
            items = [entry["id"] for entry in _request(f"{url}/api/activities")["items"]]
            stopping = threading.Event()

            def call(
                worker: int, url: str = url, stopping: Any = stopping, items: Any = items
            ) -> None:
                for number in count():
                    if stopping.is_set():
                        return
                    item = items[0] if number % 10 else items[1 + number // 10 % (len(items) - 1)]
                    _request(f"{url}/api/activities/{item}/likes/u{worker}-{number}", "PUT")

            began = time.perf_counter()
            callers = [pool.submit(call, worker) for worker in range(CALLERS)]
            try:
                while not any(
                    entry["activity"] == items[0] and entry["hot_since"] and entry["done"]
                    for entry in _request(f"{url}/api/hot")["items"]
                ):
                    time.sleep(0.02)
                took.append(time.perf_counter() - began)
            finally:
                stopping.set()
            for caller in callers:
                caller.result()
    worst = max(took)
    what = "campus: a viral activity is shown as hot, at worst"
    return [Row(what, "s", worst, "aim", HOT_AIM, HOT_AIM / worst, 1.0)]


def cases() -> list[Case]:
    return [Case("serve first page", _page), Case("serve viral activity", _viral)]
