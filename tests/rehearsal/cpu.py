"""Compares the CPU time of common calls in paired rounds."""

import contextlib
import functools

from benches import rounds
from benches.clients import Round

from rehearsal.processes import Console

APIS = ("sync", "async")
WORKLOADS = ("hit", "miss", "set", "like", "page_of_likes", "job")
SETTINGS = rounds.Settings(rounds=30, seconds=0)  # A round has a fixed number of calls.


def measure(deployments, names):
    """Yield each workload's name and observations, in percent of the older release's CPU time."""
    with contextlib.ExitStack() as stack:
        sides = [(deployment, start(deployment, stack)) for deployment in deployments]
        for name in names:
            old, new = (functools.partial(run_round, *side, name) for side in sides)
            row = rounds.compare(name, {"old": old, "fencepost": new}, SETTINGS)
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
    console.require("migrate")
    return console


def run_round(deployment, console, name, _seconds):
    url = deployment.servers.redis.url
    before = rounds.server_cpu(url)
    result = Round(**console.require(f"{deployment.site}_round", name))
    result.server_cpu = rounds.server_cpu(url) - before
    return result
