"""Names the uncommitted changes of SQLAlchemy's sessions and transactions, for a warning."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state

from fencepost._transactions.sqlalchemy import UNKNOWN, OfConnection, current
from fencepost.cache.views import uncommitted

_MAX_ROWS: Final = 100


def explain(transactions: Sequence[OfConnection], session: Session | None = None) -> str:
    """Return the cause and the remedy of a load that is not cached. It runs no query."""
    names: list[str] = []
    if session is not None:
        with contextlib.suppress(RuntimeError):  # Another thread is changing the session.
            names += _unflushed(session)
        is_marked = (own := current(session)) is not None and own.is_marked
        if is_marked and not any(each.first_write for each in transactions):
            names.append("a call of invalidate_on_commit()")
    advice = uncommitted.READ_FIRST
    for transaction in transactions:
        if transaction.first_write:
            names.append(uncommitted.name_write(transaction.first_write))
        elif transaction.began == UNKNOWN and not names:
            advice = (
                "it counts as a writer because it began before the first cache, "
                "so create one before the first query"
            )
    return uncommitted.explanation(names, advice)


def _unflushed(session: Session) -> Iterator[str]:
    for row in itertools.islice(session.dirty, _MAX_ROWS):
        state = instance_state(row)
        model = type(row).__name__
        attributes = sorted({*state.attrs.keys()} - state.unmodified)
        yield from [f"{model}.{name}" for name in attributes] or [model]
    for row in itertools.islice(session.new, _MAX_ROWS):
        yield f"a new {type(row).__name__}"
    for row in itertools.islice(session.deleted, _MAX_ROWS):
        yield f"a deleted {type(row).__name__}"
