"""Lets the ORM work inside a flush's transaction, for ``ON_FLUSH`` and for ``on_delete``.

While application code runs, the flush's connection replaces the thread's own one, and it appears to be
in an ``atomic()`` block.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar

from django.db import Error, connections
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError

from fencepost._core.sync import shielded
from fencepost._transactions import django as atomic
from fencepost.integrations.django import undocumented
from fencepost.integrations.django.db.database import check_destination, wrapper_of
from fencepost.likes.sql.writing.rows import AFTER_COMMIT
from fencepost.sql import transactions
from fencepost.sql.user_code import conflicts

T = TypeVar("T")
log = logging.getLogger("fencepost.likes")
_IMITATED: Final = "fencepost_imitated_blocks"


def transact(engine: Engine, work: transactions.Work[T]) -> T:
    """Run a write transaction, and then the ``on_commit`` callbacks that the ORM has registered.

    The callbacks may concern other users' likes, so they wait for the end of the caller's ``atomic()``.
    """
    imitated: list[atomic.OfConnection] = []
    callbacks: list[Any] = []

    def collecting(connection: Connection) -> tuple[T, list[Any]]:
        connection.info[_IMITATED] = imitated
        registered = connection.info[AFTER_COMMIT] = []
        return work(connection), registered

    check_destination(engine)
    try:
        result, callbacks = transactions.transact(engine, collecting, write=True)
    finally:
        for transaction in imitated:
            transaction.end(committed=transaction.on_commit in callbacks)
    callbacks += [each.raise_failure for each in imitated if each.failure]
    if callbacks:
        atomic.outside_transactions(partial(_run_callbacks, callbacks))
    return result


def _run_callbacks(callbacks: list[Any]) -> None:
    for callback in callbacks:
        try:
            with shielded():
                callback()
        except Exception:  # The likes are saved, so the flush must not fail.
            log.exception("an on_commit callback of a flush failed")


@contextlib.contextmanager
def lent(connection: Connection) -> Iterator[None]:
    """Make the ORM use this connection in the current thread."""
    wrapper = wrapper_of(connection)
    undocumented.imitate_atomic_block(wrapper)
    connection.info[_IMITATED].append(atomic.begin(wrapper))
    own = connections[wrapper.alias]
    connections[wrapper.alias] = wrapper
    try:
        with wrapper.execute_wrapper(partial(_record_conflict, connection)):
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


def _record_conflict(
    connection: Connection, execute: Callable[..., Any], statement: Any, *details: Any
) -> Any:
    try:
        return execute(statement, *details)
    except Error as error:
        conflicts.record(connection, error, str(statement))
        raise
