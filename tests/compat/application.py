"""What every release has stored: campus, caches, write-behind, jobs, the outbox and fences."""

import contextlib
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime

import httpx
from click.testing import CliRunner

from fencepost.cli import main
from fencepost.jobs import outbox
from fencepost.sql.gate import SqlGate
from support import preloaded

DECADE = 3650 * 86_400
HIGH_FENCE = 2**52  # above any token derived from a clock
USERS = ["ann", "Ann", "Zoë {李}:#"]
KEYS = ["plain", "a:b {ü}", "long" * 80]


@dataclass
class Order:
    number: int
    placed: datetime


ORDER = Order(7, datetime(2026, 3, 4, tzinfo=UTC))


class Shop:
    """Uses caches, write-behind, jobs and the outbox."""

    def __init__(self, client, engine, ttl=3600):
        self.client, self.saved, self.sent = client, {}, []
        gate = SqlGate(engine)
        gate.create_tables()
        outbox.create_tables(engine)
        self.orders = client.cache("orders", type=Order, ttl=ttl, beta=0)
        self.stock = client.cache("stock", ttl=ttl, shards=1, on_down="raise")
        self.queue = client.jobs("mail")
        self.order_source = ORDER

        def save(batch):
            with engine.begin() as connection:
                self.saved |= {entry.key: entry.value for entry in gate.admit(connection, batch)}

        def send(subject: str, order: Order) -> None:
            self.sent.append((subject, order))

        def find_order(number: int, region: str = "eu") -> Order:
            return self.order_source

        self.stock_writes = self.stock.behind(save, gate=gate)
        self.send = self.queue.job(name="send")(send)
        self.find_order = self.orders.cached()(find_order)


@contextlib.contextmanager
def campus(data, database, *options):
    """Run ``fencepost serve`` and yield an HTTP client that raises on error responses."""
    command = [
        sys.executable,
        "-m",
        "fencepost.cli",
        "serve",
        "--port=0",
        "--no-samples",
        "--no-leader",
    ]
    command += [f"--data={data}", f"--database={database}", *options]
    env = {name: value for name, value in os.environ.items() if not name.startswith("FENCEPOST_")}
    with preloaded.CAMPUS.popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            url = re.search(r"http://[\d.:]+", process.stdout.readline())[0]
            hooks = {"response": [httpx.Response.raise_for_status]}
            with httpx.Client(base_url=url, timeout=60, trust_env=False, event_hooks=hooks) as http:
                yield http
        finally:
            process.terminate()
            process.communicate()


def observable_names(http, shop, url, database):
    """Return the names that dashboards, scripts and HTTP clients depend on, by source."""
    names = {
        "routes": [
            f"{method} {re.sub('{.*?}', '{}', path)}"
            for path, methods in http.get("/openapi.json").json()["paths"].items()
            for method in methods
        ],
        "cache.stats": _fields(shop.orders.stats()),
        "behind.stats": _fields(shop.stock_writes.stats()),
        "hotkeys.stats": _fields(shop.client.hotkeys.stats()),
    }
    for path in ("?user=ann", "/1?user=ann", "/1/likes", "/1/seats"):
        names[f"/api/activities{path}"] = _fields(http.get(f"/api/activities{path}").json())
    metrics = re.findall(r"# TYPE ((?:fencepost|campus)_\w+) (\w+)", http.get("/metrics").text)
    names["metrics"] = [f"{name} {kind}" for name, kind in metrics if not name.endswith("_created")]
    runner = CliRunner(
        env={"FENCEPOST_URL": url, "FENCEPOST_DATABASE": database, "FENCEPOST_NAMESPACE": None}
    )
    with shop.client.lock("observed"):
        for command in (
            "locks",
            "jobs stats mail",
            "jobs list mail",
            "likes status",
            "doctor eviction",
        ):
            result = runner.invoke(main, f"{command} --json", catch_exceptions=False)
            names[command] = _fields(json.loads(result.stdout))
    return {source: sorted(set(found)) for source, found in names.items()}


def _fields(value, prefix=""):
    if isinstance(value, list):
        for item in value:
            yield from _fields(item, prefix)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield f"{prefix}{name}"
            yield from _fields(item, f"{prefix}{name}.")
