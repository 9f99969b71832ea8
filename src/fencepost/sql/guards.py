"""Fencing checks and idempotency keys for the application's own SQL transactions.

Guard one row. The statement matches no row if a newer lock holder has written it::

    connection.execute(
        update(invoices)
        .where(invoices.c.id == 42, fence_guard(invoices.c.fence, lease))
        .values({invoices.c.state: "sent", **fence_values(invoices.c.fence, lease)})
    )

Guard a whole transaction. The call raises ``FenceRefused`` if a newer holder has passed::

    pass_gate(connection, "nightly", lease)

Apply an effect once, in the transaction that records its key::

    if once(connection, "charge:42"):
        ...
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import (
    BigInteger,
    Column,
    ColumnElement,
    Connection,
    DateTime,
    MetaData,
    Table,
    and_,
    delete,
    func,
    insert,
    or_,
    select,
    update,
)
from sqlalchemy.exc import DBAPIError

from fencepost._core.fenced import Fenced, refusal
from fencepost.errors import Refused
from fencepost.sql import dialects, failures, fence_columns, migrations
from fencepost.sql.types import LONG_TEXT, exact_string

if TYPE_CHECKING:
    from datetime import datetime

    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine
    from sqlalchemy.orm import InstrumentedAttribute, Session

    ColumnOf = Column[Any] | ColumnElement[Any] | InstrumentedAttribute[Any]

metadata: Final = MetaData()

gates: Final = Table(
    "fencepost_gate",
    metadata,
    Column("scope", exact_string(255), primary_key=True),
    Column("fence", BigInteger, nullable=False),
    Column("token", exact_string(64), nullable=False),
)

done: Final = Table(
    "fencepost_done",
    metadata,
    Column("key", exact_string(255), primary_key=True),
    Column("result", LONG_TEXT),
    Column("at", DateTime(timezone=True), nullable=False, server_default=func.now(), index=True),
)

SCHEMA: Final = migrations.Schema(
    "guards", [gates, done], Path(__file__).parent / "revisions" / "guards"
)


def create_tables(engine: Engine) -> None:
    """Create or upgrade the tables of ``pass_gate`` and ``once``. Every process may call this."""
    migrations.upgrade(engine, SCHEMA)


async def create_tables_async(engine: AsyncEngine) -> None:
    """Create or upgrade the tables of ``pass_gate`` and ``once`` on an async engine."""
    await migrations.upgrade_async(engine, SCHEMA)


def fence_guard(
    column: ColumnOf, lease: Fenced, token: ColumnOf | None = None
) -> ColumnElement[bool]:
    """Return a WHERE condition that is false if a newer lock holder has written the row.

    Store the lease's fencing token in the same statement, with ``fence_values``.

    Args:
        column: A BIGINT column with the last writer's fencing token, or NULL before the first write.
        lease: The writer's lease.
        token: An optional column with the last writer's lease token. Without it, equal fencing
            tokens pass. Two holders get equal fencing tokens only if Redis loses its data while
            its clock is behind.

    Raises:
        Refused: When the statement runs, if ``column`` is narrower than BIGINT.
    """
    unset = fence_columns.checked(column, lease.fence).is_(None)
    if token is None:
        return or_(unset, column <= lease.fence)
    same_holder = and_(column == lease.fence, token == lease.token)
    return or_(unset, column < lease.fence, same_holder)


def fence_values(column: ColumnOf, lease: Fenced, token: ColumnOf | None = None) -> dict[Any, Any]:
    """Return the column values that a statement guarded by ``fence_guard`` must also write."""
    values: dict[Any, Any] = {column: lease.fence}
    if token is not None:
        values[token] = lease.token
    return values


def pass_gate(where: Session | Connection, scope: str, lease: Fenced) -> None:
    """Check that no newer lock holder has passed this gate. Call it first in the transaction.

    Other callers wait until the transaction ends. Once it commits, older holders are rejected.

    Args:
        where: The session or connection whose transaction is guarded.
        scope: The name of the protected resource, usually the lock's name. 1 to 255 characters.
        lease: The caller's lease.

    Raises:
        FenceRefused: A newer holder has passed. Roll back.
        Refused: The scope is invalid, or ``create_tables`` has not been called.
    """
    _check_key("scope", scope)
    connection = connection_of(where, gates)
    holder = {"fence": lease.fence, "token": lease.token}
    allowed = fence_guard(gates.c.fence, lease, gates.c.token)
    this_gate = gates.c.scope == scope
    if dialects.is_mysql(connection.dialect):
        # MySQL's upsert has no WHERE and an ambiguous row count. The insert locks the row even if
        # it exists, and the read below decides.
        execute(
            connection, dialects.insert_ignoring(connection, gates).values(scope=scope, **holder)
        )
        connection.execute(update(gates).where(this_gate, allowed).values(holder))
    else:
        statement = dialects.insert_into(connection, gates).values(scope=scope, **holder)
        statement = statement.on_conflict_do_update(
            index_elements=["scope"], set_=holder, where=allowed
        )
        if execute(connection, statement.returning(gates.c.scope)).first() is not None:
            return
    stored = dialects.read_latest(connection, select(gates).where(this_gate)).one()
    if (stored.fence, stored.token) != (lease.fence, lease.token):
        raise refusal(f"{scope!r}", stored.fence)


@dataclass(frozen=True, slots=True)
class Once:
    """The result of ``once``. It is truthy if the caller must apply the effect.

    Attributes:
        first: Whether this transaction claimed the key.
        result: The result that an earlier transaction stored with ``keep_result``, if any.
    """

    first: bool
    result: str | None = None

    def __bool__(self) -> bool:
        return self.first


def once(where: Session | Connection, key: str) -> Once:
    """Claim an idempotency key. The claim commits or rolls back with the caller's transaction.

    Concurrent callers wait for the first transaction to end and then see its outcome.

    Args:
        where: The session or connection whose transaction applies the effect.
        key: Identifies the effect, such as a request or message id. 1 to 255 characters.

    Raises:
        Refused: The key is invalid, or ``create_tables`` has not been called.
    """
    _check_key("key", key)
    connection = connection_of(where, done)
    row: dict[str, Any] = {"key": key}
    if dialects.is_mysql(connection.dialect):
        row["at"] = func.utc_timestamp()  # The column's default uses the session's time zone.
    with _explain_missing_tables():
        if dialects.insert_if_absent(connection, done, row):
            return Once(first=True)
    query = select(done.c.result).where(done.c.key == key)
    return Once(first=False, result=dialects.read_latest(connection, query).scalar_one_or_none())


def keep_result(where: Session | Connection, key: str, result: str) -> None:
    """Store a result that later calls of ``once`` return. Use the transaction that claimed the key.

    Raises:
        Refused: The key has not been claimed. Nothing was stored.
    """
    statement = update(done).where(done.c.key == key).values(result=result)
    if not execute(connection_of(where, done), statement).rowcount:
        raise Refused(f"the key {key!r} is not claimed; call once() first in this transaction")


def forget_done(where: Session | Connection, before: datetime) -> int:
    """Delete idempotency keys claimed before a time, so that they can be claimed again.

    Returns:
        The number of deleted keys.

    Raises:
        Refused: ``before`` has no time zone.
    """
    if before.utcoffset() is None:
        raise Refused(f"before must have a time zone, got {before!r}")
    expired = done.c.at < before.astimezone(UTC)  # SQLite and MySQL ignore the offset.
    return int(execute(connection_of(where, done), delete(done).where(expired)).rowcount)


def connection_of(where: Session | Connection, table: Table) -> Connection:
    """Return the connection that writes ``table`` in the caller's transaction.

    Raises:
        Refused: ``where`` is async or in autocommit mode.
    """
    if not isinstance(where, Connection):
        from sqlalchemy.orm import Session, scoped_session

        if not isinstance(where, Session | scoped_session):
            # An async session would return a coroutine that is never awaited, and write nothing.
            raise Refused(
                f"expected a sync Session or Connection, got {type(where).__name__}; with an async "
                "one, use `await session.run_sync(lambda sync: ...)` and pass `sync` to this function"
            )
        # A session may be bound to several engines.
        where = where.connection(bind_arguments={"clause": insert(table)})
    if dialects.is_autocommit(where):
        raise Refused(
            'there is no transaction because this connection has isolation_level="AUTOCOMMIT"; '
            "use a connection without that setting"
        )
    return where


def execute(connection: Connection, statement: Any) -> Any:
    """Run a statement on fencepost's tables in the application's transaction.

    Raises:
        Refused: The tables are missing or outdated.
    """
    with _explain_missing_tables():
        return connection.execute(statement)


@contextlib.contextmanager
def _explain_missing_tables() -> Iterator[None]:
    try:
        yield
    except DBAPIError as error:
        failures.raise_if_table_missing(error)
        failures.raise_if_column_missing(error)
        raise


def _check_key(name: str, key: object) -> None:
    if not isinstance(key, str) or not 1 <= len(key) <= 255:
        raise Refused(f"{name} must be a string of 1 to 255 characters, got {key!r}")
