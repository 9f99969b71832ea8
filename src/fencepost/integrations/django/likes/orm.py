"""Lets the ORM work inside a flush's transaction, for ``ON_FLUSH`` and for ``on_delete``.

Such a store writes on connections that Django has opened, so they have its type conversions and
session settings. SQLAlchemy pools them and runs the transactions. While application code runs, the
connection replaces the thread's own one, and it appears to be in an ``atomic()`` block.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator
from typing import Any, Final, TypeVar

from django.db import Error, connections
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.rows import AFTER_COMMIT
from fencepost.sql import transactions

T = TypeVar("T")
log = logging.getLogger("fencepost.likes")
_WRAPPER: Final = "fencepost_django_connection"


@functools.cache
def engine_like(engine: Engine, using: str) -> Engine:
    """Return an engine for the same database whose connections can be lent to the ORM."""
    template = connections[using].copy()
    template.settings_dict["OPTIONS"].pop("pool", None)

    def connect(record: Any) -> Any:
        wrapper = record.info[_WRAPPER] = template.copy()
        wrapper.inc_thread_sharing()
        wrapper.connect()
        return wrapper.connection

    created = create_engine(engine.url, creator=connect, poolclass=type(engine.pool))
    event.listen(engine, "engine_disposed", lambda _: created.dispose())
    return created


def transact(engine: Engine, work: transactions.Work[T]) -> T:
    """Run a write transaction, and then the ``on_commit`` callbacks that the ORM has registered."""

    def collecting(connection: Connection) -> tuple[T, list[Any]]:
        callbacks = connection.info[AFTER_COMMIT] = []
        return work(connection), callbacks

    result, callbacks = transactions.transact(engine, collecting, write=True)
    for callback in callbacks:
        try:
            callback()
        except Exception:  # The likes are saved, so the flush must not fail.
            log.exception("an on_commit callback of a flush failed")
    return result


@contextlib.contextmanager
def lent(connection: Connection) -> Iterator[None]:
    """Make the ORM use this connection in the current thread."""
    wrapper = connection.info[_WRAPPER]
    own, connections[wrapper.alias] = connections[wrapper.alias], wrapper
    wrapper.autocommit, wrapper.in_atomic_block, wrapper.needs_rollback = False, True, False
    wrapper.run_on_commit = []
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
    connection.info[AFTER_COMMIT] += [callback for _, callback, _ in wrapper.run_on_commit]
