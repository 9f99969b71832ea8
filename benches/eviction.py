"""Hit ratios and speed of ``LocalCache``, beside theine and cachebox.

``run`` executes this module in the environment that has those libraries.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benches import ROOT, peers
from fencepost.local import LocalCache
from fencepost.local.trace import read_trace

if TYPE_CHECKING:
    from benches.rounds import Row, Settings

MAX_REQUESTS = 300_000
CACHED_SHARE = 0.05


def run(settings: Settings) -> Iterator[Row]:
    """Replay two generated traces and the traces in ``settings.traces``."""
    files = sorted(settings.traces.resolve().glob("*.u32le*")) if settings.traces else []
    command = [peers.python_of("local"), "-m", __name__, *files]
    env = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    yield from map(json.loads, subprocess.check_output(command, env=env, cwd=ROOT).splitlines())


def _caches(size: int) -> Iterator[tuple[str, Callable[..., Any], Callable[..., Any]]]:
    import cachebox
    import theine

    for policy in ("s3fifo", "wtinylfu", "lfu", "lru"):
        cache = LocalCache(size, policy=policy)
        yield policy, cache.get, cache.set
    cache = theine.Cache(size)
    yield "theine", cache.get, cache.set
    for policy, cache in (("LRU", cachebox.LRUCache(size)), ("LFU", cachebox.LFUCache(size))):
        yield f"cachebox {policy}", cache.get, cache.insert


def _replay(name: str, trace: Sequence[int]) -> Row:
    row: Row = {"trace": name, "hit_ratio": {}, "cpu_us": {}}
    for cache, get, put in _caches(max(int(len(set(trace)) * CACHED_SHARE), 1)):
        absent, misses, started = get(-1), 0, time.process_time()  # theine returns a tuple.
        for key in trace:
            if get(key) == absent:
                misses += 1
                put(key, True)
        row["cpu_us"][cache] = (time.process_time() - started) / len(trace) * 1e6
        row["hit_ratio"][cache] = 1 - misses / len(trace)
    return row


def _main(files: Sequence[str]) -> None:
    keys = range(1, 100_001)
    zipf = random.Random(1).choices(keys, [1 / rank for rank in keys], k=MAX_REQUESTS)
    print(json.dumps(_replay("Zipf", zipf)))
    chance = random.Random(1)  # Reads fall among the 2,000 newest ids, as on a news site.
    moving = [step // 5 + chance.randrange(2_000) for step in range(MAX_REQUESTS)]
    print(json.dumps(_replay("Moving window", moving)))
    for file in map(Path, files):
        print(json.dumps(_replay(file.name.partition(".")[0], read_trace(file)[:MAX_REQUESTS])))


if __name__ == "__main__":
    _main(sys.argv[1:])
