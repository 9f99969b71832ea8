"""A model of PostgreSQL transactions with snapshots and row locks.

Use it for protocols that keep a transaction open across several steps. The whole database is one
immutable value and each statement is a step, so the explorer can interleave transactions::

    rows = Rows({"item": 0})

    async def increment(io):
        await io.call(rows.begin, io.name)
        value = await rows.lock(io, io.name, "item")  # SELECT ... FOR UPDATE
        await io.call(rows.write, io.name, "item", value + 1)
        await io.call(rows.commit, io.name)

    explore(Scenario(actors={"a": increment, "b": increment}, cells=[rows]))

The model has no INSERT or DELETE. Where PostgreSQL would abort a deadlocked transaction, the
explorer reports the deadlock. The tests compare the model with a real PostgreSQL server.
"""

from collections.abc import Hashable, Mapping
from typing import Any, Final, NamedTuple

from fencepost.errors import FencepostError
lazy from fencepost.testing.sim.port import SimPort

READ_COMMITTED: Final = "READ COMMITTED"
REPEATABLE_READ: Final = "REPEATABLE READ"


class RowLocked(FencepostError):
    """Another transaction has locked the row (``NOWAIT``). Nothing was changed."""


class NotSerializable(FencepostError):
    """The row changed after this transaction's snapshot. Roll back and retry."""


class Version(NamedTuple):
    """The version number and value of a committed row."""

    number: int
    value: Hashable


class Transaction(NamedTuple):
    """An open transaction.

    Args:
        isolation: ``READ_COMMITTED`` or ``REPEATABLE_READ``.
        snapshot: The committed rows at the first statement, under ``REPEATABLE_READ``.
        writes: Uncommitted values by key.
        locks: The keys of the locked rows.
    """

    isolation: str
    snapshot: tuple[tuple[str, Version], ...] | None = None
    writes: tuple[tuple[str, Hashable], ...] = ()
    locks: frozenset[str] = frozenset()


class Database(NamedTuple):
    """The committed rows and the open transactions."""

    committed: tuple[tuple[str, Version], ...]
    open: tuple[tuple[str, Transaction], ...] = ()


class Rows:
    """A transactional table for ``Scenario.cells``.

    Run each statement as a step with ``io.call``. The ``name`` argument identifies the transaction.

    Args:
        rows: The initial values by key. Values must be hashable.
    """

    def __init__(self, rows: Mapping[str, Hashable]) -> None:
        self.state = Database(_sorted({key: Version(1, value) for key, value in rows.items()}))

    @property
    def values(self) -> dict[str, Any]:
        """The committed values by key."""
        return {key: version.value for key, version in self.state.committed}

    def begin(self, name: str, isolation: str = READ_COMMITTED) -> None:
        """Open a transaction. Its snapshot is taken at its first statement."""
        assert name not in dict(self.state.open), f"{name} is in a transaction already"
        self._put(name, Transaction(isolation))

    def read(self, name: str, key: str) -> Any:
        """Read a row without locking it, like ``SELECT``."""
        transaction = self._start_statement(name)
        return dict(transaction.writes).get(key, self._visible_rows(transaction)[key].value)

    def take(self, name: str, key: str) -> Any:
        """Lock a row without waiting, like ``SELECT ... FOR UPDATE NOWAIT``.

        Returns:
            The row's value. Under ``READ COMMITTED`` this includes the latest commit.

        Raises:
            RowLocked: Another transaction has locked the row.
            NotSerializable: The row changed after a ``REPEATABLE READ`` snapshot.
        """
        transaction = self._start_statement(name)
        if not self.is_free(name, key):
            raise RowLocked(f"another transaction holds {key}")
        now, seen = dict(self.state.committed)[key], self._visible_rows(transaction)[key]
        if now.number != seen.number:
            raise NotSerializable(f"{key} was written after the snapshot of {name}")
        self._put(name, transaction._replace(locks=transaction.locks | {key}))
        return dict(transaction.writes).get(key, now.value)

    def write(self, name: str, key: str, value: Hashable) -> None:
        """Lock and update a row. Raises the same errors as ``take``."""
        self.take(name, key)
        transaction = dict(self.state.open)[name]
        self._put(
            name, transaction._replace(writes=_sorted({**dict(transaction.writes), key: value}))
        )

    def commit(self, name: str) -> None:
        """Apply the transaction's writes atomically and release its locks."""
        committed = dict(self.state.committed)
        for key, value in dict(self.state.open)[name].writes:
            committed[key] = Version(committed[key].number + 1, value)
        self.state = self.state._replace(committed=_sorted(committed))
        self._put(name, None)

    def rollback(self, name: str) -> None:
        """Discard the transaction's writes and release its locks."""
        self._put(name, None)

    def is_free(self, name: str, key: str) -> bool:
        """Return whether no other transaction has locked the row."""
        return not any(key in other.locks for owner, other in self.state.open if owner != name)

    async def lock(self, io: SimPort, name: str, key: str) -> Any:
        """Wait for a row lock and return the value, like ``SELECT ... FOR UPDATE``."""
        while True:
            await io.until(lambda view: self.is_free(name, key), "wait")
            try:
                return await io.call(self.take, name, key)
            except RowLocked:
                continue

    def _start_statement(self, name: str) -> Transaction:
        """Return the transaction. Its first statement takes the snapshot even if it fails."""
        transaction = dict(self.state.open)[name]
        if transaction.isolation == REPEATABLE_READ and transaction.snapshot is None:
            transaction = transaction._replace(snapshot=self.state.committed)
            self._put(name, transaction)
        return transaction

    def _visible_rows(self, transaction: Transaction) -> dict[str, Version]:
        return dict(self.state.committed if transaction.snapshot is None else transaction.snapshot)

    def _put(self, name: str, transaction: Transaction | None) -> None:
        others = {**dict(self.state.open), name: transaction}
        still_open = {owner: item for owner, item in others.items() if item is not None}
        self.state = self.state._replace(open=_sorted(still_open))


def _sorted(mapping: Mapping[str, Any]) -> tuple[tuple[str, Any], ...]:
    return tuple(sorted(mapping.items(), key=lambda item: item[0]))
