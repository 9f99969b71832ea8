"""Add, read, mark and delete outbox rows, on sync and async engines.

A deletion does not wait for the locks of other transactions. Their holder may be a long transaction
of the application, or another relay that has stalled before its commit. A row that cannot be
deleted now stays in the table for a later round.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
lazy from sqlalchemy.ext.asyncio import AsyncEngine
lazy from sqlalchemy.orm import Session

from fencepost._core.aio import run_to_completion
from fencepost._core.keys import shorten, unescape
from fencepost.errors import Refused, Unavailable
from fencepost.jobs.job import Job
from fencepost.jobs.outbox.protocol import Route, Row
from fencepost.jobs.outbox.tables import DELIVERED, IS_DELIVERED, NowMs, outbox
from fencepost.jobs.protocol import ms
from fencepost.jobs.task import Message, Task, Timing
from fencepost.sql import guards
from fencepost.sql.connections import engines
from fencepost.sql.dialects import is_mysql, quoted_name
from fencepost.sql.failures import is_locked
from fencepost.sql.transactions import autocommit, autocommit_async, transact, transact_async

_Change = sa.Delete | sa.Update
_Filter = sa.ColumnElement[bool]

_LOCK_WAIT_MS: Final = 100
"""The wait where locked rows cannot be skipped. It lets a relay pass between short transactions."""
_MARK: Final = sa.update(outbox).values(task=DELIVERED + sa.func.substr(outbox.c.task, 1, 200))
_ROWS = sa.select(
    *[column for column in outbox.c if column.name != "task"],
    (NowMs() - outbox.c.at_ms).label("age_ms"),
).order_by(outbox.c.number)
_ROUTE: Final = (outbox.c.namespace, outbox.c.queue, outbox.c.destination)
UNDELIVERED_GROUPS: Final = (
    sa.select(*_ROUTE, sa.func.count(), sa.func.max(NowMs() - outbox.c.at_ms))
    .where(~IS_DELIVERED)
    .group_by(*_ROUTE)
)
"""Selects each route with the number of its undelivered rows, and the age of the oldest in ms."""


def undelivered_jobs(namespace: str, queue: str, after: int, id: str | None) -> sa.Select[Any]:
    """Select the number, id, insert time and record of a queue's rows beyond the number ``after``."""
    columns = outbox.c
    query = sa.select(columns.number, columns.id, columns.at_ms, columns.record).where(
        columns.namespace == namespace,
        columns.queue == queue,
        columns.number > after,
        ~IS_DELIVERED,
    )
    return (query if id is None else query.where(columns.id == id)).order_by(columns.number)


def take(connection: sa.Connection, namespace: str, queue: str) -> list[Row]:
    """Delete and return a queue's undelivered rows. Only a test may do so, since no relay runs."""
    matches = sa.and_(outbox.c.namespace == namespace, outbox.c.queue == queue, ~IS_DELIVERED)
    rows = [Row(**row) for row in connection.execute(_ROWS.where(matches)).mappings()]
    if rows:
        connection.execute(sa.delete(outbox).where(matches, outbox.c.number <= rows[-1].number))
    return rows


def _change_unlocked(connection: sa.Connection, rows: Sequence[Row], change: _Change) -> list[Row]:
    """Mark or delete the rows that no other transaction has locked, and return the others."""
    numbers = [row.number for row in rows]
    # The row number alone is not enough, because a table may reuse numbers after a restore.
    identity = sa.tuple_(outbox.c.number, outbox.c.at_ms, outbox.c.id)
    matches = sa.and_(
        outbox.c.number.in_(numbers),
        identity.in_([(row.number, row.at_ms, row.id) for row in rows]),
    )
    if connection.dialect.name == "sqlite":
        _change_on_sqlite(connection, matches, change)
        return []
    apply = _change_on_mysql if is_mysql(connection.dialect) else _change_on_postgres
    changed = apply(connection, matches, change)
    return [row for row in rows if row.number not in changed]


def _change_on_sqlite(connection: sa.Connection, matches: _Filter, change: _Change) -> None:
    # The statement runs outside the caller's read transaction. With a separate COMMIT, a relay that
    # stalled before it would keep the application from writing to the whole database.
    execute = connection.exec_driver_sql
    busy_timeout = execute("PRAGMA busy_timeout").scalar_one()
    try:
        execute("ROLLBACK")
        execute(f"PRAGMA busy_timeout = {_LOCK_WAIT_MS}").close()
        connection.execute(change.where(matches))
    finally:
        if not connection.invalidated:
            execute(f"PRAGMA busy_timeout = {busy_timeout}").close()
            execute("BEGIN")


def _change_on_postgres(connection: sa.Connection, matches: _Filter, change: _Change) -> set[int]:
    may_lock = connection.scalar(
        sa.select(
            sa.func.has_table_privilege(quoted_name(connection, outbox), "UPDATE"),
            sa.func.set_config("lock_timeout", f"{_LOCK_WAIT_MS}ms", True),
        )
    )
    if may_lock:  # FOR UPDATE needs this privilege, which a relay with confirm_after=0 may lack.
        unlocked = sa.select(outbox.c.number).where(matches).with_for_update(skip_locked=True)
        matches = outbox.c.number.in_(unlocked)
    return set(connection.scalars(change.where(matches).returning(outbox.c.number)))


def _change_on_mysql(connection: sa.Connection, matches: _Filter, change: _Change) -> set[int]:
    query, dialect = sa.select(outbox.c.number).where(matches), connection.dialect
    skips_since = (10, 6) if getattr(dialect, "is_mariadb", False) else (8,)
    if (dialect.server_version_info or ()) >= skips_since:
        query = query.with_for_update(skip_locked=True)
    numbers = set(connection.scalars(query))
    if numbers:
        # With IN, the optimizer scans a small table, and waits for every uncommitted row in it.
        listed = " UNION ALL ".join(f"SELECT {number:d} AS number" for number in numbers)
        table = quoted_name(connection, outbox)
        joined = (
            f"({listed}) AS listed STRAIGHT_JOIN {table} "
            f"FORCE INDEX (PRIMARY) ON {table}.number = listed.number"
        )
        mark = f"UPDATE {joined} SET task = CONCAT('{DELIVERED}', LEFT(task, 200))"  # noqa: S608
        connection.exec_driver_sql(mark if change is _MARK else f"DELETE {table} FROM {joined}")
    return numbers


def _read(
    connection: sa.Connection, limit: int, excluded: Sequence[Route], after: int
) -> list[Row]:
    query = _ROWS.where(outbox.c.number > after, ~IS_DELIVERED).limit(limit)
    if excluded:
        route = sa.tuple_(outbox.c.namespace, outbox.c.queue, outbox.c.destination)
        query = query.where(route.not_in(excluded))
    return [Row(**row) for row in connection.execute(query).mappings()]


def _read_delivered(connection: sa.Connection, limit: int, after: int) -> list[Row]:
    query = _ROWS.where(outbox.c.number > after, IS_DELIVERED).limit(limit)
    return [Row(**row) for row in connection.execute(query).mappings()]


def _find(connection: sa.Connection, queue: str, id: str) -> list[Row]:
    query = _ROWS.where(outbox.c.queue == queue, outbox.c.id == id)
    return [Row(**row) for row in connection.execute(query).mappings()]


def _deletes_in_transaction(engine: sa.Engine | AsyncEngine) -> bool:
    # A write transaction of SQLite would wait for all other writers.
    return engine.dialect.name != "sqlite"


def _reads_without_transaction(engine: sa.Engine | AsyncEngine) -> bool:
    """Return whether a poll can be one statement. On MySQL, switching to autocommit costs two more."""
    sync = engine if isinstance(engine, sa.Engine) else engine.sync_engine
    # A listener may choose the role or the schema with SET LOCAL, which needs a transaction.
    return sync.dialect.name == "postgresql" and not sync.dispatch.begin.listeners


def _run[T](engine: sa.Engine, work: Callable[[sa.Connection], T], *, write: bool) -> T:
    if not write and _reads_without_transaction(engine):
        return autocommit(engine, work)
    return transact(_without_begin_listeners(engine), work, write=write)


def _without_begin_listeners[E: (sa.Engine, AsyncEngine)](engine: E) -> E:
    """Bypass the listeners of a SQLite engine, whose usual ``BEGIN IMMEDIATE`` waits for writers."""
    sync = engine if isinstance(engine, sa.Engine) else engine.sync_engine
    # Listeners on the Engine class, such as the cache's, would apply to a new engine too.
    if sync.dialect.name != "sqlite" or not sync.dispatch.begin.listeners:
        return engine
    engines.prepare(engine)  # The application's engine must get a new pool after a fork.
    bare = sa.Engine(
        sync.pool, sync.dialect, sync.url, execution_options=sync.get_execution_options()
    )
    return bare if isinstance(engine, sa.Engine) else type(engine)(bare)


@contextlib.contextmanager
def _unless_locked() -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        if not (isinstance(error.__cause__, DBAPIError) and is_locked(error.__cause__)):
            raise


class SyncStore:
    """The outbox table of a sync relay."""

    def __init__(self, engine: sa.Engine) -> None:
        self._engine = engine

    def read(self, limit: int, excluded: Sequence[Route], after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after``, except those of the excluded routes."""
        return _run(self._engine, lambda db: _read(db, limit, excluded, after), write=False)

    def read_delivered(self, limit: int, after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after`` that await their confirmation."""
        return _run(self._engine, lambda db: _read_delivered(db, limit, after), write=False)

    def mark(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Mark rows as delivered, and return those that another transaction may have locked."""
        return self._change(rows, _MARK)

    def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return _run(self._engine, lambda db: _find(db, queue, id), write=False)

    def delete(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Delete rows, and return those that another transaction may have locked."""
        return self._change(rows, sa.delete(outbox))

    def _change(self, rows: Sequence[Row], change: _Change) -> Sequence[Row]:
        write = _deletes_in_transaction(self._engine)
        with _unless_locked():
            rows = _run(self._engine, lambda db: _change_unlocked(db, rows, change), write=write)
        return rows


class AsyncStore:
    """The outbox table of an async relay. A sync engine is used from threads."""

    def __init__(self, engine: sa.Engine | AsyncEngine) -> None:
        self._engine = engine

    async def read(self, limit: int, excluded: Sequence[Route], after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after``, except those of the excluded routes."""
        return await self._transact(lambda db: _read(db, limit, excluded, after), write=False)

    async def read_delivered(self, limit: int, after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after`` that await their confirmation."""
        return await self._transact(lambda db: _read_delivered(db, limit, after), write=False)

    async def mark(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Mark rows as delivered, and return those that another transaction may have locked."""
        return await self._change(rows, _MARK)

    async def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return await self._transact(lambda db: _find(db, queue, id), write=False)

    async def delete(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Delete rows, and return those that another transaction may have locked."""
        return await self._change(rows, sa.delete(outbox))

    async def _change(self, rows: Sequence[Row], change: _Change) -> Sequence[Row]:
        write = _deletes_in_transaction(self._engine)
        with _unless_locked():
            rows = await self._transact(lambda db: _change_unlocked(db, rows, change), write=write)
        return rows

    async def _transact[T](self, work: Callable[[sa.Connection], T], *, write: bool) -> T:
        engine = self._engine
        if not isinstance(engine, sa.Engine):
            if not write and _reads_without_transaction(engine):
                return await autocommit_async(engine, work)
            return await transact_async(_without_begin_listeners(engine), work, write=write)
        # A cancelled caller waits for the thread, so that no transaction outlives the relay.
        result: T = await run_to_completion(lambda: _run(engine, work, write=write))
        return result


# -- The outbox functions that run in the application's transaction.


def add[**P](
    where: Session | sa.Connection,
    task: Task[P, Any] | Timing[P, Any],
    *args: P.args,
    **kwargs: P.kwargs,
) -> str:
    """Write a job to the outbox, so that it is sent if the transaction commits.

    Args:
        where: The session or connection of the transaction.
        task: A task, optionally with modifiers such as ``after()``, ``named()`` or ``time_limit()``.
        *args: Positional arguments of the job.
        **kwargs: Keyword arguments of the job.

    Returns:
        The job's id, for ``queue.handle()`` and ``Relay.cancel()``.

    Raises:
        Refused: The task or its arguments are invalid, or ``where`` is async or in autocommit mode.

    Examples:
        >>> from fencepost.jobs import outbox
        >>> outbox.create_tables(engine)
        >>> with engine.begin() as connection:
        ...     job_id = outbox.add(connection, welcome, 7)
        >>> outbox.Relay(client, engine).once()  # It delivers the committed job.
        1
    """
    if not isinstance(task, Task | Timing):
        raise Refused(f"outbox.add() takes a task, got {task!r}")
    message = task.message(*args, **kwargs)
    connection = guards.connection_of(where, outbox)
    # With an async driver, waiting would block every request on the event loop.
    message.task.queue.binding.destination.register(wait=not connection.dialect.is_async)
    if (running := message.repeated_job()) is not None:
        return running.id
    guards.execute(connection, insert_statement(message, connection.dialect))
    return unescape(message.new.id)


def insert_statement(message: Message, dialect: sa.Dialect) -> sa.Insert:
    """Return the INSERT that ``add`` runs, for a transaction that SQLAlchemy does not manage.

    Args:
        message: The result of ``task.message()``.
        dialect: The dialect that will compile the statement.
    """
    job, queue = message.new, message.task.queue.binding
    # aiomysql 0.3 cannot send bytes when it is installed with PyMySQL 1.2.
    record = sa.func.unhex(job.record.hex()) if dialect.driver == "aiomysql" else job.record
    return sa.insert(outbox).values(
        id=job.id,
        namespace=queue.client.namespace,
        queue=queue.name,
        destination=queue.destination.register(),
        task=message.task.name,
        due=f"{job.when} {ms(job.remember)}" if job.remember else job.when,
        moves=job.moves,
        record=record,
        at_ms=NowMs(),
    )


def backlog(where: Session | sa.Connection) -> tuple[int, float]:
    """Return the number of undelivered rows, and the age of the oldest in seconds."""
    query = sa.select(sa.func.count(), sa.func.max(NowMs() - outbox.c.at_ms)).where(~IS_DELIVERED)
    count, age_ms = where.execute(query).one()
    return count, max(float(age_ms or 0), 0.0) / 1000


def once(job: Job, where: Session | sa.Connection) -> guards.Once:
    """Mark a job as done in the transaction of its side effect, so that a rerun can skip it.

    Args:
        job: The result of ``this_job()``. Jobs that reuse an id through ``named()`` share one mark.
        where: The session or connection of the transaction.

    Returns:
        A value that is truthy if the caller should apply the effect. Otherwise its ``result`` is
        the string that the first run passed to ``keep_result``.
    """
    return guards.once(where, _idempotency_key(job))


def keep_result(job: Job, where: Session | sa.Connection, result: str) -> None:
    """Store a result for reruns of the job. Call this in the same transaction as ``once``."""
    guards.keep_result(where, _idempotency_key(job), result)


def _idempotency_key(job: Job) -> str:
    key = f"job:{job.queue}:{job.id}"
    return key if len(key) <= 255 else shorten(key)
