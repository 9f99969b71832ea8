"""Campus over HTTP, beside a minimal Starlette service. ``http_load`` has longer runs."""

import math
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

from benches.clients import Round
from benches.http_load import Service, start_baseline, start_campus, verify
from benches.peers import NotInstalled
from benches.rounds import Row, Settings, compare


def _round(service: Service, workload: str, seconds: float) -> Round:
    run = service.load(workload, math.ceil(seconds))  # wrk accepts only whole seconds.
    return Round(run.requests, run.seconds, run.web_cpu, run.p99_ms / 1e3, run.redis_cpu)


def run(settings: Settings) -> Iterator[Row]:
    """Measure likes and reads, and check that every acknowledged like reached SQL."""
    if shutil.which("wrk") is None:
        raise NotInstalled("wrk is not installed")
    # Campus saves its last likes after a round has ended, so very short rounds would flatter it.
    longer = Settings(max(settings.rounds // 2, 2), max(settings.seconds, 4))
    with tempfile.TemporaryDirectory(prefix="fpb-") as scratch:
        data = Path(scratch, "data")
        with start_campus(data, 1) as campus, start_baseline(1) as baseline:
            for work, workload in (
                ("HTTP likes", "likes"),
                ("HTTP reads", "details"),
                ("HTTP board", "board"),
                ("HTTP likes, new activities", "new"),
            ):
                contestants = {
                    "fencepost": partial(_round, campus, workload),
                    "Starlette": partial(_round, baseline, workload),
                }
                writes = workload in ("likes", "new")
                yield compare(work, contestants, longer if writes else settings)
            with redirect_stdout(sys.stderr):
                if baseline.errors or not verify(campus, data):
                    raise RuntimeError("requests failed, or the cache and SQL differ")
