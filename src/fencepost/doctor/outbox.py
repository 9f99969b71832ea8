"""Find the outbox rows that no relay delivers, and say whether their sender is the cause."""

from collections.abc import Iterator

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from fencepost._context import ClientContext
from fencepost._core.port import run_sync
from fencepost.doctor.findings import Symptom, symptom
from fencepost.doctor.waits import wait_for_table
from fencepost.jobs.outbox.store import UNDELIVERED_GROUPS
from fencepost.jobs.outbox.tables import outbox
from fencepost.operations.outbox import Undelivered, diagnose
from fencepost.sql import failures, roles


def read_undelivered(connection: Connection) -> list[Undelivered] | None:
    """Count the undelivered rows. A role that may not read them gets none.

    Returns:
        None if the count exceeds the statement timeout, which can abort the transaction.
    """
    if roles.check_access(connection, [roles.Access(outbox, "SELECT")], skip_locked=False):
        return []
    wait_for_table(connection, outbox)
    try:
        rows = connection.execute(UNDELIVERED_GROUPS).all()
    except DBAPIError as error:
        if failures.is_locked(error) or not failures.is_timed_out(error):
            raise
        return None
    return [Undelivered(*row) for row in rows]


def check_outbox(
    groups: list[Undelivered], client: ClientContext | None, can_deliver: bool
) -> Iterator[Symptom]:
    """Describe each group of rows. Without a client, their sender cannot be compared."""
    for age, text, fix in run_sync(diagnose(groups, client, can_deliver)):
        yield symptom("queues with undelivered outbox rows", age, text, fix)
