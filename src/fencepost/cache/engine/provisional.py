"""Follows the writes whose ``save`` has joined a Django transaction of their caller.

Until that transaction ends, it can undo the value that was cached, and other callers can still load the
old one. The cache therefore visits each written key again afterwards, all keys in one pipeline.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from fencepost._core import undocumented
from fencepost._core.atomic import Mark, Transaction
from fencepost.cache.protocol.write import WriteState
from fencepost.cache.statements import may_write

Settle = Callable[[Mapping[str, int | None], Mapping[str, str]], None]
"""Runs ``write.settle`` on the thread of a transaction that has ended."""


@dataclass(frozen=True, slots=True)
class _Write:
    """A provisional write, and its point in each transaction that it has joined."""

    key: str
    state: WriteState
    marks: Sequence[Mark]

    @property
    def is_committed(self) -> bool:
        return all(mark.committed for mark in self.marks)

    @property
    def is_undone(self) -> bool:
        return any(mark.committed is False for mark in self.marks)


class ProvisionalWrites:
    """The provisional writes of one cache, by transaction."""

    def __init__(self) -> None:
        self._writes = WeakKeyDictionary[Transaction, list[_Write]]()

    @contextlib.contextmanager
    def watching(
        self, key: str, transactions: Sequence[Transaction], settle: Settle
    ) -> Iterator[WriteState]:
        """Surround a write, and call ``settle`` after each transaction that it writes in."""
        state = WriteState()
        joined: set[Transaction] = set()

        def observe(transaction: Transaction, execute: Any, sql: Any, *details: Any) -> Any:
            if transaction not in joined and may_write(str(sql)):
                joined.add(transaction)
                state.is_provisional = True
            return execute(sql, *details)

        try:
            with contextlib.ExitStack() as stack:
                for each in transactions:
                    if each.reports_end:
                        wrapper = partial(observe, each)
                        stack.enter_context(undocumented.execute_wrapper(each.connection, wrapper))
                yield state
        finally:  # The caller may catch the error of a save, and commit what it has written.
            self._add(key, state, [each for each in joined if not each.has_ended], settle)

    def _add(
        self, key: str, state: WriteState, joined: Sequence[Transaction], settle: Settle
    ) -> None:
        write = _Write(key, state, [transaction.mark() for transaction in joined])
        for transaction in joined:
            if (writes := self._writes.get(transaction)) is None:
                writes = self._writes[transaction] = []
                transaction.after_end(partial(self._end, transaction, settle))
            writes.append(write)

    def _end(self, transaction: Transaction, settle: Settle) -> None:
        revisions: dict[str, int | None] = {}
        tokens: dict[str, str] = {}
        for write in self._writes.pop(transaction):
            known = revisions.get(write.key), write.state.revision if write.is_committed else None
            revisions[write.key] = max((each for each in known if each is not None), default=None)
            tokens[write.key] = "" if write.is_undone else write.state.token
        # A token that keeps its entry would also keep a revision from the server.
        settle(revisions, {key: token for key, token in tokens.items() if revisions[key] is None})
