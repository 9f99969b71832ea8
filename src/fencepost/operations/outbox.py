"""Explain why rows wait in an outbox. The caller reads the table, so this needs no SQLAlchemy."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from fencepost._context import ClientContext
from fencepost.errors import Denied, FencepostError
from fencepost.jobs.destination import serves
from fencepost.operations.text import duration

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

    @property
    def age(self) -> float:
        """The seconds for which the oldest row has waited."""
        return max(float(self.age_ms), 0) / 1000


class Diagnosis(NamedTuple):
    """The age of a group's oldest row, a description with the likely cause, and any advice."""

    age: float
    text: str
    fix: str


async def diagnose(
    groups: Iterable[Undelivered], client: ClientContext | None, can_deliver: bool
) -> list[Diagnosis]:
    """Describe each group of rows. Without a client, their sender cannot be compared."""
    found = []
    for group in groups:
        text = (
            f"The outbox: {group.rows:,} undelivered for the queue {group.queue!r}, the oldest for "
            f"{duration(group.age)}."
        )
        cause, fix = "No relay seems to be delivering them.", _START
        if not can_deliver:
            cause = "A relay cannot deliver them while Redis is unreachable or rejects writes."
            fix = ""
        if client and group.namespace != client.namespace:
            text += f" Their sender uses another namespace, {group.namespace!r}."
        try:
            if client and not await serves(client, *group[:3]):
                cause = "The sender seems to use another server or database number."
                fix = _REDIRECT
        except Denied:
            pass  # An ACL may hide the sender's namespace.
        except FencepostError:
            client = None  # Each further group would wait for the same error.
        found.append(Diagnosis(group.age, f"{text} {cause}", fix))
    return found
