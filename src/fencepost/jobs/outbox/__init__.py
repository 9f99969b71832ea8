"""A transactional outbox: send a job if and only if an SQL transaction commits.

``add`` writes the job to a table in the application's transaction, and a ``Relay`` moves committed
rows to their queues. In the job, ``once`` makes an SQL side effect happen only once. With an async
session, call these functions through ``run_sync``.
"""

from fencepost.jobs.outbox.api import add, backlog, insert_statement, keep_result, once
from fencepost.jobs.outbox.relay import AsyncRelay, Relay
from fencepost.jobs.outbox.tables import (
    SCHEMA,
    create_tables,
    create_tables_async,
    metadata,
    outbox,
)

__all__ = [
    "SCHEMA",
    "AsyncRelay",
    "Relay",
    "add",
    "backlog",
    "create_tables",
    "create_tables_async",
    "insert_statement",
    "keep_result",
    "metadata",
    "once",
    "outbox",
]
