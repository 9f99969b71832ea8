"""Observes the SQLAlchemy statements of a write-behind ``save_many``, with or without a gate.

The listeners apply to every engine, because the application chooses its own. They do nothing outside
a ``SaveWatch`` block.

They also detect a write that a trigger or row-level security has skipped without an error.
Correct code often affects no row: it deletes before it inserts, compares versions, or updates a row
that is gone. A statement without effect therefore fails only in these cases:

1. It is an unconditional INSERT.
2. It is an UPDATE or DELETE, and a SELECT with the same condition finds the row.
3. Row-level security may hide the row, and the transaction has written nothing else for the value.
"""

import asyncio
import contextlib
import functools
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError

from fencepost._core.sql_limits import Watched
from fencepost.errors import FencepostError, Unavailable
from fencepost.sql import controls, dialects, failures, idle
from fencepost.sql.connections import connecting
from fencepost.sql.transactions import Work, transact, transact_async
from fencepost.sql.user_code.allowance import Allowance, IdleTimeout
lazy from fencepost._core.port import Port

_current: Final[ContextVar[SaveWatch | None]] = ContextVar("fencepost_save", default=None)
_NAME: Final = r'(?:"[^"%]+"|\w+)'
_WRITE: Final = re.compile(
    r"(?i)\s*(insert|update|delete)\s+(?:or\s+\w+\s+)?(?:into\s+|from\s+)?(?:only\s+)?"
    rf"({_NAME}(?:\.{_NAME})?)(\s+(?:as\s+)?(?!set\b|where\b){_NAME})?"
)
_CONDITIONAL: Final = re.compile(r"(?i)\b(nothing|ignore|where|select)\b")
_CONDITION: Final = re.compile(r"(?is)\bwhere\b(.*?)(?:\breturning\b|;|$)")
_SQLITE_TRIGGERS: Final = text(
    "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = lower(:name)"
)
# The counters include the rows that a trigger has soft-deleted or sent to a child table.
_POSTGRES_TABLE: Final = text("""
    WITH RECURSIVE family(id) AS (
        SELECT oid FROM pg_class WHERE oid = to_regclass(:name) AND relkind IN ('r', 'p')
        UNION SELECT inhrelid FROM pg_inherits JOIN family ON inhparent = id
    )
    SELECT bool_or(row_security_active(id)) AS secured,
        bool_or(EXISTS (
            SELECT FROM pg_trigger WHERE tgrelid = id AND tgtype & 3 = 3 /* BEFORE, FOR EACH ROW */
            AND tgfoid <> CAST('suppress_redundant_updates_trigger' AS regproc)
        )) AS triggered,
        sum(pg_stat_get_xact_tuples_inserted(id) + pg_stat_get_xact_tuples_updated(id)
            + pg_stat_get_xact_tuples_deleted(id)) AS changes
    FROM family WHERE current_setting('track_counts') = 'on'
""")


class SaveWatch:
    """The context of one call of ``save_many``.

    Args:
        values: The number of values in the batch.
        is_async: Whether the flusher runs on an event loop.

    Attributes:
        probe: Tests the engine that last raised an error, as ``SqlGate.probe`` does.
        allowance: The idle time of the call's transaction.
        connection: The connection that was passed to ``admit``.
        disconnected: Whether a statement has found its connection closed.
    """

    def __init__(self, values: int, *, is_async: bool) -> None:
        self.probe: Callable[[object, Exception], Any] | None = None
        self.active = False
        self._values, self._is_async = values, is_async
        self._checks: dict[object, RowCheck] = {}
        self.allowance: Allowance | None = None
        self.connection: Connection | None = None
        self.disconnected = False

    def __enter__(self) -> None:
        self._token, self.active = _current.set(self), True
        self.disconnected = False
        self._calls = Watched(by_application=True).__enter__()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.active = False  # A task that save_many has started keeps a copy of the context.
        _current.reset(self._token)
        self._calls.__exit__(kind)
        has_failed = isinstance(error, Exception) or (error is None and self.disconnected)
        if self._calls.was_cut and has_failed:  # Neither a value nor slow code is at fault.
            raise Unavailable("the database stopped responding during save_many") from error
        overran = self.allowance is not None and self.allowance.has_overrun()
        # A save_many that has caught the error has not saved anything either.
        if overran and self.disconnected and isinstance(error, Exception | None):
            raise IdleTimeout from error

    async def run(
        self, io: Port, save: Callable[[], Awaitable[object]], journal: str, gate: object
    ) -> None:
        """Call ``save`` in this context, and again if the idle limit has ended its transaction."""
        engine: Any = getattr(gate, "engine", None)  # Without one, nothing is shared.

        async def attempt() -> None:
            with self:
                await save()

        async def on_gate(work: Work[Any]) -> Any:
            plain = getattr(engine, "sync_engine", engine)
            held = self.connection
            # A save_many that keeps its connection may have the pool's only one.
            if plain is None or not (held is None or held.closed or held.invalidated):
                return None
            return await io.call(self._transact, plain, work)

        self.allowance = Allowance(journal, on_gate)
        await self.allowance.run(attempt)

    def row_check(self, connection: Connection) -> RowCheck:
        """Return the check of the connection's current transaction."""
        transaction = connection.get_transaction()
        if transaction not in self._checks:
            self._checks[transaction] = RowCheck(connection, self._values)
        return self._checks[transaction]

    def record_error(self, engine: Engine) -> None:
        """Set ``probe``, unless this flusher cannot use the engine."""
        dialect = engine.dialect
        supported = dialect.name in ("sqlite", "postgresql") or dialects.is_mysql(dialect)
        if supported and (self._is_async or not dialect.is_async):
            self.probe = functools.partial(self._probe, engine)

    def _probe(self, engine: Engine, shard: object, error: Exception) -> Any:
        return self._transact(engine, functools.partial(controls.examine, error))

    def _transact(self, engine: Engine, work: Work[Any]) -> Any:
        if not self._is_async:
            return transact(engine, work, write=True)
        if not engine.dialect.is_async:
            return asyncio.to_thread(transact, engine, work, write=True)
        from sqlalchemy.ext.asyncio import AsyncEngine  # It requires greenlet.

        return transact_async(AsyncEngine(engine), work, write=True)


def _active() -> SaveWatch | None:
    watch = _current.get()
    return watch if watch is not None and watch.active else None


@contextlib.contextmanager
def locking_shard(connection: Connection) -> Iterator[None]:
    """Bound the transaction of ``save_many``, in which the block locks a shard for all flushers."""
    watch = _active()
    if watch is None or watch.allowance is None or dialects.is_autocommit(connection):
        yield
        return
    watch.connection = connection
    idle.limit_transaction(connection)
    # Under REPEATABLE READ, a later read would start the application's snapshot too early.
    if is_mysql := dialects.is_mysql(connection.dialect):
        watch.allowance.read_early(connection)
    yield
    watch.allowance.start(connection, may_read=not is_mysql)


def _checked_write(connection: Connection, statement: str, context: Any) -> Write | None:
    # MySQL has no row-level security, and its triggers cannot skip a row.
    if connection.dialect.name not in ("sqlite", "postgresql") or context is None:
        return None
    enabled = context.execution_options.get("fencepost_check_rows", True)
    return parse_write(statement) if enabled else None


connecting.install_on_all_engines()


@event.listens_for(Engine, "before_cursor_execute")
def _before_statement(
    connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    if (watch := _active()) and (write := _checked_write(connection, statement, context)):
        watch.row_check(connection).before(write)


@event.listens_for(Engine, "after_cursor_execute")
def _after_statement(
    connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    if (watch := _active()) and (write := _checked_write(connection, statement, context)):
        many = context.execute_style.name == "EXECUTEMANY"
        watch.row_check(connection).after(write, cursor, parameters if many else [parameters])


@event.listens_for(Engine, "commit")
def _before_commit(connection: Connection) -> None:
    if watch := _active():
        try:
            watch.row_check(connection).before_commit()
        except RowSkipped:
            connection.connection.rollback()  # SQLAlchemy assumes that a failed commit has done so.
            raise
    idle.restore_session(connection)


@event.listens_for(Engine, "rollback")
def _before_rollback(connection: Connection) -> None:
    with contextlib.suppress(DBAPIError):  # The setting has ended with the connection.
        idle.restore_session(connection)


@event.listens_for(Engine, "handle_error")
def _on_error(context: ExceptionContext) -> None:
    error = context.sqlalchemy_exception
    if (watch := _active()) and context.engine is not None and isinstance(error, DBAPIError):
        watch.record_error(context.engine)
        watch.disconnected |= context.is_disconnect
        if failures.is_read_only(error):
            context.is_disconnect = True  # SQLAlchemy then replaces the pool's connections.


class RowSkipped(FencepostError):
    """A statement of ``save_many`` succeeded without writing its row."""


class Write(NamedTuple):
    """An INSERT, UPDATE or DELETE statement, with the table and its alias as they are written."""

    statement: str
    verb: str
    table: str
    alias: str


def parse_write(statement: str) -> Write | None:
    """Return a write to one of the application's tables, or None for any other statement."""
    statement = controls.without_comments(statement)
    match = _WRITE.match(statement)
    if match is None or _bare_name(match[2]).startswith("fencepost_"):
        return None
    return Write(statement, match[1].lower(), match[2], match[3] or "")


@dataclass(slots=True)
class _Table:
    """What a transaction has found out about a table.

    Attributes:
        can_skip: Whether the table has triggers or row-level security.
        secured: Whether row-level security applies.
        changes: The database's count of changed rows before the current statement.
        missed: The number of rows that were neither found nor inserted afterwards.
    """

    can_skip: bool = False
    secured: bool = False
    changes: int = 0
    missed: int = 0


class RowCheck:
    """Checks the writes of a transaction on SQLite or PostgreSQL that saves ``values`` values."""

    def __init__(self, connection: Connection, values: int) -> None:
        self._connection, self._values = connection, values
        self._is_sqlite = connection.dialect.name == "sqlite"
        self._tables: dict[str, _Table] = {}
        self._written: Counter[tuple[str, str]] = Counter()

    def before(self, write: Write) -> None:
        """Prepare to measure the effect of a statement."""
        if (table := self._tables.get(write.table)) is None:
            table = self._tables[write.table] = self._inspect(write.table)
        if self._is_sqlite and table.can_skip:  # SQLite has one counter for all tables.
            table.changes = self._changes(write.table)

    def after(self, write: Write, cursor: Any, parameter_sets: Sequence[Any]) -> None:
        """Raise ``RowSkipped`` if the statement has skipped a row."""
        table, expected = self._tables[write.table], len(parameter_sets)
        affected = cursor.rowcount
        if self._is_sqlite and cursor.description:
            affected = expected  # SQLite counts only after the RETURNING rows have been fetched.
        elif affected < expected and table.can_skip:  # Some drivers report -1 for executemany.
            affected = max(affected, self._changes(write.table) - table.changes)
        table.changes += affected
        self._written[write.table, write.verb] += affected if affected >= 0 else expected
        if write.verb == "insert":
            table.missed = max(table.missed - affected, 0)
        if affected >= expected or not table.can_skip:
            return
        if write.verb == "insert":
            skipped = not _CONDITIONAL.search(write.statement)
        else:
            table.missed += expected - affected
            # Rows that were updated or soft-deleted may still meet the condition.
            kept = affected if write.verb == "update" or affected > cursor.rowcount >= 0 else 0
            skipped = self._count_matches(write, parameter_sets) > kept
        if skipped:
            raise _skipped(write.table)

    def before_commit(self) -> None:
        """Raise ``RowSkipped`` if a value may have been meant for a hidden row.

        Statements cannot be attributed to values. The flusher splits the batch until they can.
        """
        if max(self._written.values(), default=0) < self._values:
            for name, table in self._tables.items():
                if table.missed and table.secured and self._filters_rows(name):
                    raise _skipped(name)

    def _inspect(self, name: str) -> _Table:
        connection = self._connection
        if self._is_sqlite:
            return _Table(bool(connection.scalar(_SQLITE_TRIGGERS, {"name": _bare_name(name)})))
        if getattr(connection.connection.dbapi_connection, "autocommit", False):
            return _Table()  # The counters and savepoints need a transaction.
        secured, triggered, changes = connection.execute(_POSTGRES_TABLE, {"name": name}).one()
        return _Table(bool(secured or triggered), bool(secured), int(changes or 0))

    def _changes(self, name: str) -> int:
        if self._is_sqlite:
            return int(self._connection.exec_driver_sql("SELECT total_changes()").scalar_one())
        return self._inspect(name).changes

    def _filters_rows(self, name: str) -> bool:
        """Return false if the policies show every row to this role."""
        plan = self._connection.exec_driver_sql(f"EXPLAIN SELECT FROM {name}").scalars().all()
        return any("Filter: " in line or "Cond: " in line for line in plan)

    def _count_matches(self, write: Write, parameter_sets: Sequence[Any]) -> int:
        """Count the rows that meet a statement's condition. Return 0 if it cannot run alone."""
        if (condition := _CONDITION.search(write.statement)) is None:
            return 0
        connection, counts = self._connection, []
        select = f"SELECT count(*) FROM {write.table}{write.alias} WHERE "  # noqa: S608

        def count() -> None:
            for parameters in parameter_sets:
                where, bound = _bind(condition, parameters, connection.dialect.paramstyle)
                counts.append(connection.exec_driver_sql(select + where, bound).scalar_one())

        return 0 if controls.attempt(connection, count) else sum(counts)


def _bind(condition: re.Match[str], parameters: Any, style: str) -> tuple[str, Any]:
    """Return a statement's condition with the parameters that belong to it."""
    where = condition[1]
    if isinstance(parameters, Mapping):
        return where, parameters
    if style == "numeric_dollar":
        numbers = list(dict.fromkeys(re.findall(r"\$(\d+)", where)))
        where = re.sub(r"\$(\d+)", lambda match: f"${numbers.index(match[1]) + 1}", where)
        return where, tuple(parameters[int(number) - 1] for number in numbers)
    placeholder = "?" if style == "qmark" else "%s"
    first = condition.string.count(placeholder, 0, condition.start())
    return where, tuple(parameters[first : first + where.count(placeholder)])


def _bare_name(table: str) -> str:
    return table.rpartition(".")[2].strip('"')


def _skipped(table: str) -> RowSkipped:
    return RowSkipped(
        f"a statement on {table} affected no row; check row-level security policies and triggers. "
        "If that is intended, give that statement the execution option fencepost_check_rows=False, "
        "so that its skipped rows count as saved"
    )
