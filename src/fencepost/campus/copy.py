"""Copies a stopped installation from SQLite to PostgreSQL or MySQL.

Pending likes are first saved to SQLite, so both databases end up complete. All rows are then written
and verified in one transaction. An interrupted copy therefore leaves only empty tables behind.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec
from sqlalchemy import Connection, Engine, Table, func, inspect, literal, select, text
from sqlalchemy.exc import StatementError

from fencepost._core import platforms
from fencepost.campus.connections import command_line, likes_of
from fencepost.campus.domain.tables import open_engine
from fencepost.campus.health import SCHEMAS
from fencepost.errors import ConfigMismatch, Refused, Unavailable
from fencepost.server import start
from fencepost.server.restore import require_closed
from fencepost.sql import dialects, migrations
lazy from fencepost.campus.settings import Settings

Report = Callable[[str], None]
_TABLES: Final = [table for schema in SCHEMAS for table in schema.tables]  # Parents come first.
_BATCH: Final = 2000
_REPORT_EVERY: Final = 25 * _BATCH
_DRAIN_TIMEOUT: Final = 120.0


def copy_database(settings: Settings, target_url: str, report: Report) -> None:
    """Copy and verify every table. ``report`` receives one line for each step.

    Raises:
        ConfigMismatch: A newer version of fencepost has upgraded the source.
        Refused: Campus is running, the target has other data, or the copy differs from the source.
        Unavailable: A database or the server failed. It is safe to call again.
    """
    source, target = open_engine(settings), open_engine(replace(settings, database=target_url))
    try:
        if source.dialect.name != "sqlite" or target.dialect.name == "sqlite":
            raise Refused(
                f"the copy goes from SQLite to PostgreSQL or MySQL, not from {source.dialect.name}"
                f" to {target.dialect.name}; name the source with --database sqlite:///PATH"
            )
        if not (path := Path(source.url.database or "")).is_file():
            raise Refused(f"there is no campus database at {path}; check --data")
        require_closed(path)
        _require_known_tables(source)
        with target.connect() as connection:
            is_empty = not any(_has_rows(connection, table) for table in _TABLES)
        migrations.upgrade(source, *SCHEMAS)
        platforms.run_on_selector_loop(_save_pending_likes(settings, report))
        if is_empty:
            migrations.upgrade(target, *SCHEMAS, strict=True)
        # The source's write lock keeps a campus that starts now from changing it.
        with source.connect() as old, target.connect() as new:
            dialects.begin(old, write=True)
            if is_empty:
                _copy(old, new, report)
            elif different := _first_difference(old, new, report):
                raise Refused(
                    f"the target already has other data in {different}, and it was not changed;"
                    " copy to an empty database"
                )
            for name in sorted(set(inspect(old).get_table_names()) - {t.name for t in _TABLES}):
                if not name.startswith("fencepost_"):
                    report(f"{name}: not copied, because it is not a table of campus")
    except (StatementError, UnicodeError) as error:
        cause = getattr(error, "orig", error)
        if (
            isinstance(cause, UnicodeError)
            or "encoding" in str(cause)
            or "string value" in str(cause)
        ):
            raise Refused(
                f"the target cannot store all of the text, and no rows were copied: {cause}. Create "
                "the database with the encoding UTF8, or utf8mb4 on MySQL"
            ) from error
        raise Unavailable(f"the copy failed and can be repeated: {cause}") from error
    finally:
        source.dispose()
        target.dispose()


def _require_known_tables(source: Engine) -> None:
    """Refuse a source with newer tables or columns, which the copy would leave out."""
    with source.connect() as connection:
        for schema in SCHEMAS:
            if (status := schema.status(connection)).is_ahead:
                raise ConfigMismatch(
                    f"the {status.name} tables are at revision {status.revision!r}, of which this "
                    "version of fencepost would copy only a part; upgrade fencepost. "
                    "Nothing was changed"
                )


async def _save_pending_likes(settings: Settings, report: Report) -> None:
    with contextlib.nullcontext() if settings.url else start(settings.server_dir):
        async with likes_of(settings) as likes:
            if pending := (await likes.backlog()).items:
                report(f"Saving the pending likes of {pending:,} activities")
                if await likes.drain(_DRAIN_TIMEOUT):
                    drain = command_line(
                        "likes drain", data=settings.data, namespace=settings.namespace
                    )
                    raise Unavailable(f"likes are still pending; run {drain} first")


def _has_rows(connection: Connection, table: Table) -> bool:
    return inspect(connection).has_table(table.name) and bool(
        connection.scalar(select(literal(1)).select_from(table).limit(1))
    )


def _copy(old: Connection, new: Connection, report: Report) -> None:
    for table in _TABLES:  # This comes before the rows, because MySQL commits at ALTER TABLE.
        _copy_sequence(old, new, table)
    for table in _TABLES:
        total, done = old.scalar(select(func.count()).select_from(table)), 0
        for rows in _batches(old, table):
            new.execute(table.insert(), [row._asdict() for row in rows])
            done += len(rows)
            if done == total or done % _REPORT_EVERY == 0:
                report(f"{table.name}: copied {done:,} of {total:,} rows")
        if new.dialect.name == "postgresql":
            new.exec_driver_sql(f"ANALYZE {table.name}")
    if different := _first_difference(old, new, report):
        raise Refused(f"the copy of {different} differs from the source, so it was rolled back")
    new.commit()


def _copy_sequence(old: Connection, new: Connection, table: Table) -> None:
    """Continue after the last id that was issued, even if its row has been deleted."""
    if (column := table.autoincrement_column) is None:
        return
    issued = old.scalar(text("SELECT seq FROM sqlite_sequence WHERE name = :n"), {"n": table.name})
    following = int(max(issued or 0, old.scalar(select(func.max(column))) or 0)) + 1
    if dialects.is_mysql(new.dialect):
        new.exec_driver_sql(f"ALTER TABLE {table.name} AUTO_INCREMENT = {following}")
    else:
        sequence = func.pg_get_serial_sequence(table.name, column.name)
        new.execute(select(func.setval(sequence, following, False)))


def _first_difference(old: Connection, new: Connection, report: Report) -> str | None:
    for table in _TABLES:
        count, checksum = _summary(old, table)
        if (count, checksum) != _summary(new, table):
            return table.name
        report(f"{table.name}: verified {count:,} rows")
    return None


def _summary(connection: Connection, table: Table) -> tuple[int, int]:
    """Return the number of rows, and a checksum of all values that ignores the order of rows."""
    count = checksum = 0
    for rows in _batches(connection, table):
        count += len(rows)
        for row in rows:
            checksum += int.from_bytes(hashlib.sha256(msgspec.json.encode(tuple(row))).digest())
    return count, checksum


def _batches(connection: Connection, table: Table) -> Iterator[Sequence[Any]]:
    yield from connection.execute(select(table).execution_options(yield_per=_BATCH)).partitions()
