"""Hold an enqueued task back until every open transaction of its caller has committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from fencepost._transactions import Transaction, django
from fencepost.integrations.django.tasks.records import Record

waiting: Final[dict[str, Deferred]] = {}
"""The tasks of this process that have been neither sent nor dropped, by id."""


def open_transactions() -> Sequence[Transaction]:
    """Return the transactions that a task must wait for.

    Without autocommit, a connection always has one, which nobody commits unless it has written.
    """
    return [each for each in django.of_thread() if each.is_atomic or each.has_written]


class Deferred:
    """Calls ``send`` after the last commit, or ``drop`` after the first rollback."""

    def __init__(
        self,
        record: Record,
        transactions: Sequence[Transaction],
        send: Callable[[], object],
        drop: Callable[[], object],
    ) -> None:
        self.record = record
        self._send = send
        self._drop = drop
        self._steps = [transaction.step() for transaction in transactions]
        waiting[record.id] = self
        for transaction in transactions:
            transaction.after_commit(self._send_if_committed, late=True, raises=True)
            transaction.after_end(self._drop_if_undone, late=True)

    @property
    def is_undone(self) -> bool:
        """Whether a transaction or a savepoint around the task has been rolled back."""
        return any(step.is_undone or step.transaction.committed is False for step in self._steps)

    def _send_if_committed(self) -> None:
        if all(step.is_committed for step in self._steps):
            try:
                self._send()
            finally:
                del waiting[self.record.id]

    def _drop_if_undone(self) -> None:
        if self.is_undone and waiting.pop(self.record.id, None) is not None:
            self._drop()
