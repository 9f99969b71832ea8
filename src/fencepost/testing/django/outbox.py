"""Deliver the outbox rows of a ``TestCase``, which no relay sees because it never commits."""

from collections.abc import Sequence
from typing import cast

from django.db import connections

from fencepost._libraries.django.undocumented import in_atomic_block
from fencepost.integrations.django.clients import project_settings
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.outbox import protocol, store
from fencepost.jobs.outbox.protocol import Row
from fencepost.jobs.protocol import ms, server_time_ms
from fencepost.testing.django.borrowed import borrow


class _TakenRows:
    """The store of rows that are already deleted."""

    def delete(self, rows: Sequence[Row]) -> Sequence[Row]:
        return ()


def take_rows(queue: QueueBinding) -> list[Row]:
    """Remove and return a queue's rows. A test without a transaction may not use the database."""
    alias = project_settings().get("OUTBOX")
    if not alias or not in_atomic_block(connections[alias]):
        return []
    with borrow(alias) as connection:
        return store.take(connection, queue.client.namespace, queue.name)


async def deliver(queue: QueueBinding, rows: Sequence[Row]) -> int:
    """Enqueue the result of ``take_rows`` as a relay does, and return the number of rows."""
    io = queue.client.port
    deadline_ms = await server_time_ms(io) + ms(protocol.MAX_READ_AGE)
    return await protocol.deliver(io, cast("protocol.Store", _TakenRows()), rows, deadline_ms)
