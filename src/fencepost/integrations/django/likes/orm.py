"""Lets the ORM work inside a flush's transaction, for ``ON_FLUSH`` and for ``on_delete``.

While application code runs, the flush's connection replaces the thread's own one, and it appears to be
in an ``atomic()`` block.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

from django.db import Error, OperationalError, connections, transaction
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from fencepost.integrations.django import undocumented
from fencepost.integrations.django.database import check_destination, get_engine, wrapper_of
from fencepost.likes.sql.rows import AFTER_COMMIT
from fencepost.sql import idle, transactions

T = TypeVar("T")
log = logging.getLogger("fencepost.likes")
_MAX_REPEATS: Final = 2


def transact(engine: Engine, work: transactions.Work[T]) -> T:
    """Run a write transaction, and then the ``on_commit`` callbacks that the ORM has registered."""

    def collecting(connection: Connection) -> tuple[T, list[Any]]:
        callbacks = connection.info[AFTER_COMMIT] = []
        return work(connection), callbacks

    check_destination(engine)
    result, callbacks = transactions.transact(engine, collecting, write=True)
    for callback in callbacks:
        try:
            callback()
        except Exception:  # The likes are saved, so the flush must not fail.
            log.exception("an on_commit callback of a flush failed")
    return result


def atomically(using: str, work: Callable[[], T]) -> T:
    """Run ORM code in the caller's transaction, or else in one with fencepost's idle limit.

    If ``work`` is so slow that the database rolls it back, it runs again with more time.
    """
    wrapper = connections[using]
    if wrapper.vendor == "sqlite" or not wrapper.get_autocommit():
        with transaction.atomic(using):
            return work()
    repeats = 0
    while True:
        run = idle.Run(get_engine(using).dialect, work.__qualname__)
        timed_out = False
        try:
            with _idle_limit(wrapper, run.limit):
                try:
                    return work()
                finally:  # A later error may follow the commit, so it must not repeat the work.
                    timed_out = run.finish() and _is_disconnected(wrapper)
                    if timed_out:
                        raise OperationalError(f"a transaction was idle for {run.limit:.0f} s")
        except Error:
            repeats += 1
            if not timed_out or repeats > _MAX_REPEATS:
                raise
            wrapper.close()


def _is_disconnected(wrapper: Any) -> bool:
    try:
        with wrapper.connection.cursor() as cursor:
            cursor.execute("SELECT 1")
    except wrapper.Database.Error:
        # PostgreSQL also rejects the query in a transaction that has failed.
        return wrapper.vendor == "mysql" or bool(wrapper.connection.closed)
    return False


@contextlib.contextmanager
def _idle_limit(wrapper: Any, seconds: float) -> Iterator[None]:
    def execute(statement: str) -> None:
        with wrapper.cursor() as cursor:
            cursor.execute(statement)

    def restore() -> None:
        with contextlib.suppress(Error):  # A new connection has nothing to restore.
            execute(f"SET {idle.MYSQL_RESTORE}")

    with contextlib.ExitStack() as cleanup, transaction.atomic(wrapper.alias):
        if wrapper.vendor == "mysql":
            execute(f"SET {idle.mysql_limit(seconds)}")
            cleanup.callback(restore)
            wrapper.on_commit(cleanup.close)  # The application's callbacks follow this one.
        else:
            execute(f"SELECT {idle.postgres_limit(seconds)}")
        yield


@contextlib.contextmanager
def lent(connection: Connection) -> Iterator[None]:
    """Make the ORM use this connection in the current thread."""
    wrapper = wrapper_of(connection)
    undocumented.imitate_atomic_block(wrapper)
    own = connections[wrapper.alias]
    connections[wrapper.alias] = wrapper
    try:
        yield
        wrapper.validate_no_broken_transaction()
    except Error as error:
        if not isinstance(cause := error.__cause__, wrapper.Database.Error):
            raise
        # The flush must recognize a deadlock or a lock timeout, which is not a change's fault.
        raise DBAPIError.instance(None, None, cause, wrapper.Database.Error) from error
    finally:
        connections[wrapper.alias] = own
    connection.info[AFTER_COMMIT] += undocumented.commit_callbacks(wrapper)
