"""Compares the CPU time of common calls in paired rounds."""

import contextlib
import functools
import os

from benches import rounds
from benches.clients import Round

from rehearsal.processes import Console

APIS = ("sync", "async")
WORKLOADS = ("hit", "miss", "set", "like", "page_of_likes", "job")
ROUNDS = 30


def measure(deployments, names, is_repeat):
    """Yield each workload's name and observations, in percent of the older release's CPU time."""
    # A repeat decides the verdict, so it is more precise. A round has a fixed number of calls.
    settings = rounds.Settings(rounds=3 * ROUNDS if is_repeat else ROUNDS, seconds=0)
    with contextlib.ExitStack() as stack:
        sides = [(deployment, start(deployment, stack)) for deployment in deployments]
        for name in names:
            old, new = (functools.partial(run_round, *side, name) for side in sides)
            row = rounds.compare(name, {"old": old, "fencepost": new}, settings)
            ratios = row["ratios"]["old"]
            observed = {
                "cpu: client, %": round(100 / ratios["client_us"][1]),
                "cpu: Redis, %": round(100 / ratios["server_us"][1]),
            }
            yield name, [dict.fromkeys(observed, 100), observed]


def start(deployment, stack):
    deployment.servers.add_posts(list(range(20)))
    settings = {"api": deployment.site, "redis": deployment.servers.redis.url}
    config = deployment.config(deployment.release) | settings
    console = stack.enter_context(Console("workloads", deployment.release, config))
    # A reply from another core costs more, so the scheduler's choice would favour one side.
    cores = sorted(os.sched_getaffinity(0))
    core = cores[0] if deployment.site == "sync" else cores[-1]
    for pid in (console.pid, deployment.servers.redis.pid):
        os.sched_setaffinity(pid, {core})
    console.require("migrate")
    return console


def run_round(deployment, console, name, _seconds):
    url = deployment.servers.redis.url
    before = rounds.server_cpu(url)
    result = Round(**console.require(f"{deployment.site}_round", name))
    result.server_cpu = rounds.server_cpu(url) - before
    return result
