"""PostgreSQL faults."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Literal

import psycopg

from robustness.faults import Fault

if TYPE_CHECKING:
    from robustness.fleet import Fleet


def _session(fleet: Fleet) -> psycopg.Connection[Any]:
    return psycopg.connect(fleet.postgres.dsn(fleet.database), autocommit=True)


class _Cut(Fault):
    """Close the connections of the next two commits."""

    when: Literal["before", "after"]

    def inject(self, fleet: Fleet) -> None:
        for _ in range(2):
            fleet.cutter.cut(self.when)

    def heal(self, fleet: Fleet) -> None:
        fleet.cutter.wait(lambda: fleet.cutter.left == 0)  # Continuing traffic causes the commits.


class CutBeforeCommit(_Cut):
    """The transaction is not committed."""

    when = "before"


class CutAfterCommit(_Cut):
    """The transaction is committed, but the reply is lost."""

    when = "after"


class _AdminFault(Fault):
    """A fault that is injected through a superuser session."""

    def execute(self, fleet: Fleet, *statements: str) -> None:
        with psycopg.connect(fleet.postgres.dsn(), autocommit=True) as session:
            for statement in statements:
                session.execute(statement)


_END_ALL = (
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
    "WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
)


class KillSessions(_AdminFault):
    """An administrator ends every session."""

    def inject(self, fleet: Fleet) -> None:
        self.execute(fleet, _END_ALL)


class Serializable(_AdminFault):
    """Make SERIALIZABLE the default isolation level, which causes serialization failures."""

    seconds = (1.0, 3.0)

    def inject(self, fleet: Fleet) -> None:
        self._set(fleet, "serializable")

    def heal(self, fleet: Fleet) -> None:
        self._set(fleet, "read committed")

    def _set(self, fleet: Fleet, level: str) -> None:
        self.execute(
            fleet, f"ALTER ROLE postgres SET default_transaction_isolation = '{level}'", _END_ALL
        )


class Deadlock(Fault):
    """Take a flush's locks in reverse order until PostgreSQL detects a deadlock.

    A flush usually gives way before the detector runs, so its lock timeouts also show the conflict.
    """

    seconds = (0.1, 0.5)

    def inject(self, fleet: Fleet) -> None:
        timeouts = self._lock_timeouts(fleet)
        with _session(fleet) as session:
            before = self._deadlocks(session)
            for _ in range(100):
                with contextlib.suppress(psycopg.errors.DeadlockDetected), session.transaction():
                    session.execute("SELECT 1 FROM activities FOR UPDATE")
                    session.execute("SELECT pg_sleep(0.2)")  # Let a flush take its first lock.
                    session.execute("SELECT 1 FROM fencepost_fence FOR UPDATE")
                if self._deadlocks(session) > before:
                    return
        assert self._lock_timeouts(fleet) > timeouts, "no flush has met the locks"

    def _lock_timeouts(self, fleet: Fleet) -> int:
        return fleet.postgres.log.read_text(errors="replace").count("due to lock timeout")

    def _deadlocks(self, session: psycopg.Connection[Any]) -> int:
        session.execute("SELECT pg_stat_force_next_flush()")
        query = "SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()"
        (count,) = session.execute(query).fetchone() or (0,)
        return int(count)


class LockTable(Fault):
    """Lock the activities table, as a migration would."""

    seconds = (0.5, 2.0)
    blocks_startup = True

    def inject(self, fleet: Fleet) -> None:
        self._session = _session(fleet)
        self._session.execute("BEGIN")
        self._session.execute("LOCK TABLE activities IN ACCESS EXCLUSIVE MODE")

    def heal(self, fleet: Fleet) -> None:
        self._session.execute("ROLLBACK")
        self._session.close()


class KillPostgres(Fault):
    """SIGKILL PostgreSQL, which then recovers from its WAL."""

    seconds = (0.2, 1.0)
    blocks_startup = True

    def inject(self, fleet: Fleet) -> None:
        fleet.postgres.kill()

    def heal(self, fleet: Fleet) -> None:
        fleet.postgres.start()


POSTGRES: tuple[type[Fault], ...] = (
    CutBeforeCommit,
    CutAfterCommit,
    KillSessions,
    Serializable,
    Deadlock,
    LockTable,
    KillPostgres,
)
