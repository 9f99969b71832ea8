"""Decide whether a mail leaves when the transactions around it have ended.

A rollback drops a mail only if the site has written in one of those transactions. Otherwise it has
undone nothing that the mail could refer to.
"""

from collections.abc import Callable, Sequence

from fencepost._transactions.base import State, Step
from fencepost._transactions.django import OfConnection

type Send = Callable[[], object]


def send_at_end(transactions: Sequence[OfConnection], send: Send) -> None:
    """Call ``send`` after the last transaction. If all have committed, that commit raises its error."""
    steps = [transaction.step() for transaction in transactions]

    def send_if_committed() -> None:
        if all(step.is_committed for step in steps):
            send()

    for transaction in transactions:
        transaction.after_commit(send_if_committed, late=True, raises=True)
    send_if_undone(steps, transactions, send)


def send_if_undone(steps: Sequence[Step], transactions: Sequence[OfConnection], send: Send) -> None:
    """Call ``send`` after the last transaction, if a step is undone and the site has not written."""

    def decide() -> None:
        if any(each.state is State.OPEN or each.site_has_written for each in transactions):
            return
        if not all(step.is_committed for step in steps):
            send()

    for transaction in transactions:
        transaction.after_end(decide, late=True)
