"""The three write strategies with a real UPDATE, beside the same writes by hand."""

from collections.abc import Iterator
from functools import partial

from benches.clients.write_strategies import PRODUCTS
from benches.peers import NotInstalled
from benches.rounds import Row, Settings, compare_clients, server_cpu
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess

WORKLOADS = {"Write-through": "through", "Write-around": "around", "Write-behind": "behind"}


def run(settings: Settings) -> Iterator[Row]:
    """Measure one caller, whose writes each change a row of PostgreSQL."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    with PostgresProcess() as database:
        database.execute(
            f"""
            CREATE TABLE product (id int PRIMARY KEY, price int NOT NULL);
            INSERT INTO product SELECT n, -1 FROM generate_series(0, {PRODUCTS - 1}) n
            """
        )
        for work, workload in WORKLOADS.items():
            with ServerProcess(port=0, aof="everysec") as server:
                yield compare_clients(
                    work,
                    "write_strategies",
                    ["redis-py"],
                    settings,
                    partial(server_cpu, server.url),
                    url=server.url,
                    database=database.url(),
                    workload=workload,
                )
