"""How jobs get from an outbox into their queue, each once, whoever dies or is paused on the way.

A row is read, its job is added, the row is deleted, and then let go. Why a job is added once, however
many relays there are:

1. While the row stands, it is remembered from the first time that its job was added, for a month.
   Whoever reads the row again adds nothing.
2. A row that is deleted can only be in the hands of relays that read it before. What they ask for is
   refused by the server's clock ``PATIENCE`` after they looked at it, which was before they read; and
   from the deletion on it is remembered for twice as long. So whoever comes late finds that, or is
   refused.

And why none is lost: a row is deleted only after the server has said what became of its job.

Where it ends: a server that loses what it had acknowledged (a failover) loses jobs whose rows are gone,
and what it remembers of rows. And a relay that dies between adding and deleting, with no other for a month.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from fencepost._core import commands
from fencepost._core.keys import job_keys
from fencepost._core.port import Port
from fencepost._core.script import Script, load_script
from fencepost.jobs.protocol import LOOK, ms

PATIENCE: Final = 600.0
"""Seconds after which what a relay has read is too old to be added."""
REMEMBER: Final = 30 * 86_400.0
"""Seconds for which a row is remembered while it stands."""


@dataclass(frozen=True, slots=True)
class Row:
    """A job in an outbox.

    Args:
        number: Of the row.
        id: Of the job.
        namespace: Of the client that its queue belongs to.
        queue: Its name.
        due: ``+n`` milliseconds from when the row was written, or milliseconds since 1970; behind it, if
            the job's id is to be remembered, for how many milliseconds.
        moves: One that waits and has its unique key is moved.
        record: Its head and its body.
        at_ms: When the row was written, by the database's clock.
        age_ms: Since then.
    """

    number: int
    id: str
    namespace: str
    queue: str
    due: str
    moves: bool
    record: bytes
    at_ms: int
    age_ms: int

    @property
    def name(self) -> str:
        """What it is remembered by: a number alone may be used again, and in another database."""
        return f"{self.number}:{self.at_ms}:{self.id}"

    @property
    def words(self) -> tuple[str, str, str, str, str, bytes]:
        """What the server is told of it."""
        when, _, remember = self.due.partition(" ")
        if when.startswith("+"):
            when = f"+{max(int(when) - self.age_ms, 0)}"
        mode = "m" if self.moves else "k"
        return self.name, self.id, when, mode, remember or "0", self.record


class Store(Protocol):
    """An outbox. Coroutine functions or plain ones; each is one transaction."""

    def read(self, most: int) -> Any:
        """The oldest rows."""

    def delete(self, numbers: Sequence[int]) -> Any:
        """Delete rows; those that are gone already are no error."""


def _relayed(reply: list[bytes]) -> str | None:
    """A letter of each job; None if it was too late."""
    return None if reply[0] == b"LATE" else b"".join(reply[::2]).decode()


@dataclass(frozen=True, slots=True)
class RelayScripts:
    """The scripts of a relay; tests put others in their place to see a guard matter."""

    relay: Script[str | None]
    expire_rows: Script[bool]


SCRIPTS: Final = RelayScripts(
    load_script(__package__, "relay", _relayed), load_script(__package__, "expire_rows", bool)
)


async def relay(
    io: Port,
    store: Store,
    most: int,
    scripts: RelayScripts = SCRIPTS,
) -> int:
    """Carry the oldest rows over; how many are done.

    Raises:
        Unavailable: The database or the server could not be reached; nothing is lost, do it again.
        OutcomeUnknown: Likewise.
    """
    # The clock first: what is read after it is never older than it says.
    seconds, micros = await io.run(commands.read("TIME"))
    until_ms = int(seconds) * 1000 + int(micros) // 1000 + ms(PATIENCE)
    rows: list[Row] = await io.call(store.read, most)
    done = 0
    for where in dict.fromkeys((row.namespace, row.queue) for row in rows):
        mine = [row for row in rows if (row.namespace, row.queue) == where]
        keys = job_keys(*where)
        words: list[Any] = [ms(LOOK), until_ms, ms(REMEMBER)]
        for row in mine:
            words += row.words
        names = (keys.bodies, keys.due, keys.ready, keys.claims)
        more = (keys.unique, keys.remembered, keys.wake, keys.history, keys.counts)
        if await io.run(scripts.relay((*names, *more), words)) is None:
            continue
        # Only now: a row that is deleted before its job is there is a job that is lost.
        await io.call(store.delete, [row.number for row in mine])
        gone = [row.name for row in mine]
        await io.run(scripts.expire_rows((keys.remembered,), (2 * ms(PATIENCE), *gone)))
        done += len(mine)
    return done
