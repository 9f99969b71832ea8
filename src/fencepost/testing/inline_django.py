"""What inline jobs need in the transaction of a Django test. Nothing here requires Django."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from fencepost._core.aio import AsyncPort
from fencepost._core.django import loaded, undocumented
from fencepost._core.django.connections import django_connections
from fencepost.jobs import Cancel, Retry, Snooze
from fencepost.jobs.binding import QueueBinding

T = TypeVar("T")

_ROLLED_BACK: Final = (
    "an inline job caught a database error that broke the test's transaction, so its writes were "
    "rolled back; wrap the statement that may fail in transaction.atomic(), inside the try block"
)


async def call_in_test_thread(function: Callable[[], T]) -> T:
    """Call sync code for an async test. Django keeps the test's connections outside its loop."""
    if loaded("django.db") is None:
        return function()
    result: T = await loaded("asgiref.sync").sync_to_async(function)()
    return result


@contextlib.contextmanager
def keeping_transactions_usable() -> Iterator[None]:
    """Roll a job back only if it has broken the test's transaction, which later jobs still need.

    ``atomic()`` would also undo the writes before any other exception, and a worker keeps those.
    A rollback always fails the test, because a worker would have kept the writes.
    ``assertNumQueries`` counts the savepoint of each attempt.
    """
    connections = filter(undocumented.in_atomic_block, django_connections())
    savepoints = [(each, each.savepoint()) for each in connections if not each.get_rollback()]

    def roll_back_broken() -> bool:
        was_broken = False
        for connection, savepoint in savepoints:
            if connection.get_rollback() or not connection.is_usable():
                connection.set_rollback(False)
                connection.savepoint_rollback(savepoint)
                was_broken = True
        return was_broken

    try:
        yield
    except BaseException as error:
        if roll_back_broken() and isinstance(error, Cancel | Retry | Snooze):
            raise AssertionError(_ROLLED_BACK) from error
        raise
    if roll_back_broken():
        raise AssertionError(_ROLLED_BACK)


async def deliver_outbox(queue: QueueBinding) -> int:
    """Enqueue a queue's outbox rows in the test's transaction, and return their number."""
    if loaded("fencepost.integrations.django.outbox") is None:  # Nothing has written a row.
        return 0
    from fencepost.testing.django import outbox  # Django and SQLAlchemy are optional.

    if isinstance(queue.client.port, AsyncPort):
        rows = await call_in_test_thread(lambda: outbox.take_rows(queue))
    else:
        rows = outbox.take_rows(queue)
    return await outbox.deliver(queue, rows)
