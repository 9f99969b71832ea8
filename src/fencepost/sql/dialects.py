"""Statements and transaction settings that differ between SQLite, PostgreSQL and MySQL."""

import contextlib
import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from typing import Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError

from fencepost._libraries import drivers
from fencepost._libraries.sqlalchemy import undocumented
from fencepost.errors import Refused
from fencepost.sql import failures, idle
from fencepost.sql.connections.watchdog import Wait
from fencepost.sql.types import MYSQL

# Waits for row locks are bounded because the lock holder may be the caller, who is waiting for us.
LOCK_WAIT = "5s"
MYSQL_LOCK_WAIT_SECONDS = 5
_MYSQL_DEFAULT_LOCK_WAIT: Final = 50
_MYSQL_TABLE_WAIT: Final = "@@session.lock_wait_timeout"
_SESSION_LEVEL: Final = "fencepost_isolation_level"
_brief_wait: Final = ContextVar("fencepost_brief_lock_wait", default="")


def brief_lock_waits(seconds: float = 0.25) -> contextlib.AbstractContextManager[object]:
    """Make the writes in the block give up on a lock after ``seconds``, or after 1 s on MySQL."""
    return _brief_wait.set(f"{seconds * 1000:.0f}ms")


def can_skip_locked(connection: sa.Connection) -> bool:
    """Return whether the database locks single rows and supports SKIP LOCKED and NOWAIT."""
    dialect = connection.dialect
    if not is_mysql(dialect):
        return dialect.name == "postgresql"
    needed = (10, 6) if getattr(dialect, "is_mariadb", False) else (8, 0, 1)
    return (dialect.server_version_info or ()) >= needed


def limit_lock_waits(connection: sa.Connection, seconds: float, *, mysql_tables: bool) -> None:
    """Set the lock timeout for the rest of a write transaction from ``begin``.

    MariaDB counts whole seconds, so it does not wait at all below 0.1 s. MySQL waits at least 1 s.
    Both limit the wait for a table only with ``mysql_tables``, because that limit also fails a COMMIT
    during a backup. It is at least 1 s, since even an online schema change locks its table briefly.
    """
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SET LOCAL lock_timeout = {seconds * 1000:.0f}")
    elif is_mysql(connection.dialect):
        no_wait = seconds < 0.1 and getattr(connection.dialect, "is_mariadb", False)
        whole = 0 if no_wait else math.ceil(seconds)
        limits = f"@@session.innodb_lock_wait_timeout = {whole}"
        if mysql_tables:
            limits += f", {_MYSQL_TABLE_WAIT} = {max(whole, 1)}"
        connection.exec_driver_sql(f"SET {limits}")


def lock_wait_parameters() -> dict[str, str]:
    """Return the current parameters of ``wait_timeout``, for a statement that is compiled once."""
    return {"brief_wait": _brief_wait.get()}


def is_mysql(dialect: sa.Dialect) -> bool:
    """Return whether the dialect is MySQL or MariaDB."""
    return dialect.name in MYSQL


def require_supported(dialect: sa.Dialect) -> None:
    """Raise ``Refused`` unless fencepost supports the database."""
    if dialect.name not in ("sqlite", "postgresql", *MYSQL):
        raise Refused(
            f"the database must be SQLite, PostgreSQL, MySQL or MariaDB, got {dialect.name}"
        )


def insert_into(connection: sa.Connection, table: sa.Table) -> Any:
    """Return the dialect's own INSERT construct, which supports conflict clauses."""
    require_supported(connection.dialect)
    name = "mysql" if is_mysql(connection.dialect) else connection.dialect.name
    return import_module(f"sqlalchemy.dialects.{name}").insert(table)


def insert_ignoring(connection: sa.Connection, table: sa.Table) -> Any:
    """Return an INSERT that skips rows whose key exists.

    On MySQL its row count includes the skipped rows. Use ``insert_if_absent`` to tell them apart.
    """
    statement = insert_into(connection, table)
    if is_mysql(connection.dialect):
        # INSERT IGNORE would also hide truncation and foreign key errors.
        column = next(iter(table.primary_key))
        return statement.on_duplicate_key_update({column.key: column})
    return statement.on_conflict_do_nothing()


def insert_if_absent(connection: sa.Connection, table: sa.Table, row: Mapping[str, Any]) -> bool:
    """Insert a row unless its key exists, and return whether it was inserted."""
    if not is_mysql(connection.dialect):
        statement = insert_ignoring(connection, table).values(row).returning(*table.primary_key)
        return connection.execute(statement).first() is not None
    try:
        connection.execute(sa.insert(table).values(dict(row)))
    except IntegrityError as error:
        if failures.mysql_code(error) != failures.MYSQL_DUPLICATE_KEY:
            raise
        return False  # MySQL rolls back only the statement, so the transaction is still usable.
    return True


def upsert(connection: sa.Connection, table: sa.Table, keys: list[str], values: list[str]) -> Any:
    """Return an INSERT that updates the columns ``values`` of a row whose ``keys`` exist."""
    statement = insert_into(connection, table)
    if is_mysql(connection.dialect):
        return statement.on_duplicate_key_update(
            {name: statement.inserted[name] for name in values}
        )
    return statement.on_conflict_do_update(
        index_elements=keys, set_={name: statement.excluded[name] for name in values}
    )


def read_latest(connection: sa.Connection, query: Any) -> Any:
    """Run a SELECT that must see the latest committed rows in the application's transaction.

    Under MySQL's default REPEATABLE READ, writes act on the latest rows while plain reads see an
    older snapshot. A locking read sees the latest rows too.
    """
    if is_mysql(connection.dialect):
        query = query.with_for_update(read=True)
    return connection.execute(query)


def has_plain_reads(connection: sa.Connection) -> bool:
    """Return whether a SELECT at the connection's own isolation level reads committed rows without locks.

    Each of MySQL's connections is asked once, because a listener of the pool may have set its level.
    """
    if not is_mysql(connection.dialect):
        return True
    level = connection.get_execution_options().get("isolation_level", "AUTOCOMMIT")
    if level == "AUTOCOMMIT":  # That option leaves the session's level as it is.
        if _SESSION_LEVEL not in connection.info:
            is_mariadb = getattr(connection.dialect, "is_mariadb", False)
            query = "SELECT @@tx_isolation" if is_mariadb else "SELECT @@transaction_isolation"
            connection.info[_SESSION_LEVEL] = connection.exec_driver_sql(query).scalar_one()
        level = connection.info[_SESSION_LEVEL]
    return level in ("READ COMMITTED", "READ-COMMITTED", "REPEATABLE READ", "REPEATABLE-READ")


class Transaction(NamedTuple):
    """An open transaction and the two ways to end it."""

    connection: sa.Connection
    commit: Callable[[], Any]
    rollback: Callable[[], Any]


def begin(connection: sa.Connection, *, write: bool) -> Transaction:
    """Begin a write transaction, or a read transaction that sees a single snapshot.

    Both have the limit of ``fencepost.sql.idle``. A frozen reader would block schema changes.
    """
    if connection.dialect.name == "sqlite":
        return _begin_sqlite(connection, write)
    # A writer waits for its fence row and must then see what the previous writers committed.
    level = "READ COMMITTED" if write else "REPEATABLE READ"
    if is_mysql(connection.dialect):
        return _begin_mysql(connection, level, write)
    transaction = begin_postgres(connection, level)
    try:
        if write:
            limits = _set_wait_timeout(LOCK_WAIT, idle.LIMIT)
            connection.info[idle.POSTGRES_OWN] = connection.scalar(limits, lock_wait_parameters())
        else:
            connection.exec_driver_sql(f"SELECT {idle.postgres_limit(idle.LIMIT)}").close()
    except BaseException:
        try_rollback(transaction.rollback)
        raise
    return transaction


def try_rollback(rollback: Callable[[], object]) -> None:
    """Roll back after an error, without replacing that error."""
    # A task that was cancelled mid-statement has lost its connection, which SQLAlchemy reports as
    # InvalidRequestError.
    with contextlib.suppress(DBAPIError, InvalidRequestError):
        rollback()


def begin_postgres(connection: sa.Connection, level: str) -> Transaction:
    """Begin a PostgreSQL transaction at an isolation level, without limits. The caller must end it."""
    if connection.dialect.driver == "pg8000" and not connection.in_transaction():
        return _begin_pg8000(connection, level)
    connection.execution_options(isolation_level=level)  # This rejects an open transaction.
    return Transaction(connection, connection.commit, connection.rollback)


def _begin_pg8000(connection: sa.Connection, level: str) -> Transaction:
    # SQLAlchemy's isolation_level option would change the session, which a pooler gives to others.
    driver: Any = connection.connection.driver_connection
    was_autocommit = driver.autocommit
    statement = f"BEGIN ISOLATION LEVEL {level}"
    if drivers.pg8000_in_transaction(driver):
        # A pre-ping or a listener of the pool has run. ROLLBACK would undo that listener's SET.
        statement = f"COMMIT; {statement}"
    driver.autocommit = True  # Otherwise the driver sends its own BEGIN first.
    _send_without_listeners(connection, statement)  # A listener's query would fix the level.
    driver.autocommit = False

    def end(finish: Callable[[], object]) -> None:
        try:
            finish()
            # SQLAlchemy ends only a transaction in which it has sent a statement.
            if not connection.invalidated and drivers.pg8000_in_transaction(driver):
                _send_without_listeners(connection, "ROLLBACK")
        finally:
            driver.autocommit = was_autocommit

    commit = partial(end, connection.commit)
    rollback = partial(end, connection.rollback)
    return Transaction(connection, commit, rollback)


def _send_without_listeners(connection: sa.Connection, statement: str) -> None:
    """Send BEGIN or ROLLBACK through a sync driver. Any failure discards the connection."""
    pooled = connection.connection
    driver_error = connection.dialect.loaded_dbapi.Error
    try:
        with Wait(pooled), contextlib.closing(pooled.cursor()) as cursor:
            cursor.execute(statement)
    except (driver_error, OSError) as error:
        undocumented.invalidate_pool(connection, error)
        raise DBAPIError(statement, None, error, connection_invalidated=True) from error
    except BaseException as error:
        connection.invalidate(error)  # Its reply may still arrive.
        raise


def _begin_sqlite(connection: sa.Connection, write: bool) -> Transaction:
    # The driver's own BEGIN is deferred, so two writers could both read before either one locks.
    connection = connection.execution_options(isolation_level="AUTOCOMMIT")
    execute = connection.exec_driver_sql
    connection.begin()
    # A transaction is already open if the application sends BEGIN from an event listener or uses
    # sqlite3's autocommit=False. The latter requires an open transaction at all times.
    was_open = connection.connection.driver_connection.in_transaction  # type: ignore[union-attr]
    if was_open:
        execute("ROLLBACK")
    execute("BEGIN IMMEDIATE" if write else "BEGIN")

    def end(statement: str) -> None:
        execute(statement)
        if was_open:
            execute("BEGIN")

    return Transaction(connection, partial(end, "COMMIT"), partial(end, "ROLLBACK"))


def _begin_mysql(connection: sa.Connection, level: str, write: bool) -> Transaction:
    # SQLAlchemy's isolation_level option would take twice the round trips here, and it does not
    # translate the driver's error if the connection was closed while idle.
    connection.exec_driver_sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
    connection.exec_driver_sql("START TRANSACTION")
    # Send ROLLBACK explicitly, because an autocommit engine may skip it.
    rollback = partial(connection.exec_driver_sql, "ROLLBACK")
    # MySQL has no per-transaction timeouts, so set the session's and restore them afterwards.
    limits = idle.mysql_limit(idle.LIMIT)
    restore = idle.MYSQL_RESTORE
    if write:  # A lock timeout that the application chose is kept.
        setting = "@@session.innodb_lock_wait_timeout"
        usual = f"IF({setting} = {_MYSQL_DEFAULT_LOCK_WAIT}, {MYSQL_LOCK_WAIT_SECONDS}, {setting})"
        seconds = 1 if _brief_wait.get() else usual
        limits += f", @fencepost_lock_wait = {setting}, {setting} = CAST({seconds} AS UNSIGNED)"
        restore += f", {setting} = @fencepost_lock_wait"
        limits += f", @fencepost_table_wait = {_MYSQL_TABLE_WAIT}"  # See ``limit_lock_waits``.
        restore += f", {_MYSQL_TABLE_WAIT} = @fencepost_table_wait"
    connection.exec_driver_sql(f"SET {limits}")

    def end(finish: Callable[[], object]) -> None:
        is_restored = False
        try:
            finish()
            if not connection.invalidated:
                with contextlib.suppress(DBAPIError):  # The transaction's outcome is already known.
                    connection.exec_driver_sql(f"SET {restore}")
                    is_restored = True
        finally:
            # SQLAlchemy accepts no statement after a failed COMMIT, such as one during a backup.
            if not is_restored:
                connection.invalidate()

    return Transaction(connection, partial(end, connection.commit), partial(end, rollback))


def is_autocommit(connection: sa.Connection) -> bool:
    """Return whether the connection commits each statement separately."""
    level = connection.get_execution_options().get("isolation_level")
    level = level or undocumented.engine_isolation_level(connection.dialect)
    if level != "AUTOCOMMIT":
        return False
    driver: Any = connection.connection.driver_connection
    if connection.dialect.driver == "pg8000":
        return bool(driver.autocommit)  # It is off during a transaction from ``begin``.
    return connection.dialect.name != "sqlite" or not driver.in_transaction


def wait_timeout() -> sa.ColumnElement[str]:
    """Return a PostgreSQL expression that limits this transaction's lock waits and idle time."""
    current = sa.func.current_setting("lock_timeout")
    brief = sa.func.nullif(sa.bindparam("brief_wait", _brief_wait.get(), sa.Text()), "")
    usual = sa.case((current == "0", LOCK_WAIT), else_=current)
    lock_wait = sa.func.set_config("lock_timeout", sa.func.coalesce(brief, usual), True)
    return sa.func.concat(lock_wait, sa.literal_column(idle.postgres_limit(idle.LIMIT)))


@cache
def _set_wait_timeout(_lock_wait: str, _idle_limit: float) -> Any:
    """Build the statement once per value of the limits. That costs more than running it."""
    return sa.select(sa.literal_column(idle.POSTGRES_MS).label("own"), wait_timeout())


def check_deferred_constraints(connection: sa.Connection) -> None:
    """Check the transaction's deferred constraints now instead of at COMMIT."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")


def quoted_name(connection: sa.Connection, item: sa.Table | sa.Sequence) -> str:
    """Return the quoted name of a table or sequence, with its schema on this connection."""
    parts = (connection.schema_for_object(item), item.name)
    return ".".join(connection.dialect.identifier_preparer.quote(part) for part in parts if part)
