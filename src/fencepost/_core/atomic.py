"""The Django transactions that a caller has open, and the hook that runs work when one has ended.

A caller's transaction holds only that caller's work, and only the caller ends it. Work on behalf of
others therefore waits for that end. It stays on the caller's thread, because another thread would
lack the caller's tenant and its connection's settings, and could run the work out of order.

Django has no signal for a rollback. Its ``commit()`` and ``rollback()`` return while the connection
is still outside autocommit, so the hook wraps ``set_autocommit()``, the last step of ``atomic()``.

This module does not import Django. A site can use a native client without the integration.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

from fencepost._core import undocumented
from fencepost._core.aio import AsyncPort
from fencepost._core.port import Port
from fencepost.observe import log

_HOOK: Final = "_fencepost_end_hook"
_begun: Final[ContextVar[tuple[Transaction, ...]]] = ContextVar("fencepost_atomic", default=())
"""Leads a coroutine below ``async_to_sync`` to the transactions of the thread that awaits it."""


class Mark:
    """A point in a transaction. Django drops it if its savepoint rolls back.

    Attributes:
        committed: Whether a commit has included this point, or None until the transaction ends.
    """

    __slots__ = ("committed",)

    def __init__(self) -> None:
        self.committed: bool | None = None

    def __call__(self) -> None:
        self.committed = True


class Transaction:
    """One transaction of a Django connection."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.has_ended = False
        self._marks: list[Mark] = []
        self._waiting: deque[Callable[[], object]] = deque()

    @property
    def reports_end(self) -> bool:
        """Whether ``atomic()`` ends it. Only then may ``mark`` and ``after_end`` be called."""
        return undocumented.ends_with_atomic_block(self.connection)

    @property
    def has_work(self) -> bool:
        """Whether any work waits for its end."""
        return bool(self._waiting)

    def mark(self) -> Mark:
        """Return the current point of the transaction."""
        mark = Mark()
        self.connection.on_commit(mark)
        self._marks.append(mark)
        return mark

    def after_end(self, work: Callable[[], object]) -> None:
        """Call ``work`` with the current context variables, after the commit or the rollback.

        Calls keep their order, and precede the ``on_commit`` callbacks of the application.
        """
        self._waiting.append(partial(copy_context().run, work))

    def end(self, commit_callbacks: Iterable[object] = ()) -> None:
        """Run the work that waits. After a commit, pass the callbacks that Django has kept."""
        self.has_ended = True
        for callback in commit_callbacks:
            if isinstance(callback, Mark):
                callback()
        while self._marks:
            mark = self._marks.pop()
            mark.committed = bool(mark.committed)
        while self._waiting:
            try:
                self._waiting.popleft()()
            except Exception:  # The outcome of the caller's block must not change.
                log.exception("work that waited for the end of a transaction failed")


class _EndHook:
    """Replaces ``set_autocommit`` of one connection."""

    def __init__(self, connection: Any) -> None:
        self.current: Transaction | None = None
        self._connection = connection
        self._set_autocommit = connection.set_autocommit
        connection.set_autocommit = self
        setattr(connection, _HOOK, self)

    def __call__(self, autocommit: bool, *args: Any, **kwargs: Any) -> None:
        with self._ending():
            self._set_autocommit(autocommit, *args, **kwargs)
        # The connections of flushes and relays belong to no thread.
        if not autocommit and self._connection in connections():
            begin(self._connection)

    @contextlib.contextmanager
    def _ending(self) -> Iterator[None]:
        transaction = self.current
        if transaction is None or transaction.reports_end:  # Django refuses the call in atomic().
            yield
            return
        self.current = None
        if transaction.has_work:
            # Django runs the callbacks only after a commit, and stops at the first that fails.
            kept = undocumented.commit_callbacks(self._connection)
            undocumented.call_first_on_commit(self._connection, partial(transaction.end, kept))
        try:
            yield
        finally:
            transaction.end()


def install(connection: Any) -> _EndHook:
    """Give a connection the hook, unless it has it. The sync API does so when it needs it."""
    return getattr(connection, _HOOK, None) or _EndHook(connection)


def begin(connection: Any) -> Transaction:
    """Record that a transaction has begun on a connection of this thread."""
    transaction = install(connection).current = Transaction(connection)
    earlier = (each for each in _begun.get() if not each.has_ended)
    _begun.set((*earlier, transaction))
    return transaction


def connections() -> list[Any]:
    """Return the connections that this thread has used, or none if Django is not in use."""
    django = sys.modules.get("django.db")
    if django is None or not sys.modules["django.conf"].settings.configured:
        return []
    found: list[Any] = django.connections.all(initialized_only=True)
    return found


def in_transaction(connection: Any) -> bool:
    """Return whether a connection has a transaction, other than that of a ``TestCase``."""
    if blocks := undocumented.atomic_blocks(connection):
        # A TestCase never commits, and its tests expect the cache to work.
        return not undocumented.is_test_case(blocks[0])
    return undocumented.autocommit_is_off(connection)


def of_thread() -> list[Transaction]:
    """Return the open transactions of this thread."""
    opened = filter(in_transaction, connections())
    return [install(each).current or begin(each) for each in opened]


def of_caller(io: Port) -> list[Transaction]:
    """Return the open transactions that the application's code joins if a port calls it.

    A coroutine joins them through ``sync_to_async``. Their thread may be busy, so it is not asked.
    Only a connection that had the hook when its transaction began is then found.
    """
    if not isinstance(io, AsyncPort):
        return of_thread()
    return [each for each in _begun.get() if not each.has_ended and in_transaction(each.connection)]


def outside_transactions(work: Callable[[], object]) -> None:
    """Call ``work`` as soon as this thread has left ``atomic()`` on every database."""
    for transaction in of_thread():
        if transaction.reports_end:
            transaction.after_end(partial(outside_transactions, work))
            return
    work()


@contextlib.contextmanager
def savepoints() -> Iterator[None]:
    """Keep a failed statement in the block from breaking this thread's ``atomic()`` blocks."""
    with contextlib.ExitStack() as stack:
        for connection in filter(undocumented.in_atomic_block, connections()):
            stack.enter_context(sys.modules["django.db.transaction"].atomic(connection.alias))
        yield
