"""Find the outbox rows that no relay delivers, and say whether their sender is the cause."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import DBAPIError

from fencepost._context import ClientContext
from fencepost._core.port import run_sync
from fencepost.doctor.findings import Symptom, symptom
from fencepost.doctor.waits import wait_for_table
from fencepost.errors import Denied, FencepostError
from fencepost.jobs.destination import serves
from fencepost.jobs.outbox.tables import IS_DELIVERED, NowMs, outbox
from fencepost.operations.text import duration
from fencepost.sql import failures, roles

_START: Final = (
    "Start a relay: `fencepost jobs work MODULE:NAME --relay MODULE:RELAY`, or in Django "
    "`manage.py fencepost_worker`. If one runs, read its log."
)
_REDIRECT: Final = (
    "If another site shares this table, run doctor with that site's Redis URL. Otherwise compare the "
    "URL of every process, and correct the sender's. These rows keep their address, so run a relay "
    "and a worker with the sender's old URL until the jobs are done."
)


class Undelivered(NamedTuple):
    """The waiting rows that one sender's address has written for one queue."""

    namespace: str
    queue: str
    destination: str
    rows: int
    age_ms: int


def read_undelivered(connection: Connection) -> list[Undelivered] | None:
    """Count the undelivered rows. A role that may not read them gets none.

    Returns:
        None if the count exceeds the statement timeout, which can abort the transaction.
    """
    if roles.check_access(connection, [roles.Access(outbox, "SELECT")], skip_locked=False):
        return []
    wait_for_table(connection, outbox)
    route = outbox.c.namespace, outbox.c.queue, outbox.c.destination
    query = select(*route, func.count(), func.max(NowMs() - outbox.c.at_ms))
    try:
        rows = connection.execute(query.where(~IS_DELIVERED).group_by(*route)).all()
    except DBAPIError as error:
        if failures.is_locked(error) or not failures.is_timed_out(error):
            raise
        return None
    return [Undelivered(*row) for row in rows]


def check_outbox(
    groups: list[Undelivered], client: ClientContext | None, can_deliver: bool
) -> Iterator[Symptom]:
    """Describe each group of rows. Without a client, their sender cannot be compared."""
    for group in groups:
        age = float(group.age_ms) / 1000
        text = (
            f"The outbox: {group.rows:,} undelivered for the queue {group.queue!r}, the oldest for "
            f"{duration(age)}."
        )
        cause, fix = "No relay seems to be delivering them.", _START
        if not can_deliver:
            cause = "A relay cannot deliver them while Redis is unreachable or rejects writes."
            fix = ""
        if client and group.namespace != client.namespace:
            text += f" Their sender uses another namespace, {group.namespace!r}."
        try:
            if client and not run_sync(serves(client, *group[:3])):
                cause = "The sender seems to use another server or database number."
                fix = _REDIRECT
        except Denied:
            pass  # An ACL may hide the sender's namespace.
        except FencepostError:
            client = None  # Each further group would wait for the same error.
        yield symptom("queues with undelivered outbox rows", age, f"{text} {cause}", fix)
