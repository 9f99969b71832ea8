"""Check a database's schema versions, the privileges of its role, and the settings that fencepost depends on."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from sqlalchemy import Column, Connection, Engine, MetaData, Table, inspect, select
from sqlalchemy.exc import DBAPIError, NoSuchTableError

from fencepost._context import ClientContext
from fencepost._core.keys import unescape
from fencepost.doctor.exposure import check_exposure
from fencepost.doctor.findings import Finding, Level
from fencepost.doctor.outbox import Undelivered, check_outbox, read_undelivered
from fencepost.doctor.schemas import (
    CAMPUS_SCHEMAS,
    OPTIONAL_SCHEMAS,
    installed_schemas,
    load_schema,
)
from fencepost.doctor.table_sizes import estimate_tables
from fencepost.errors import FencepostError
from fencepost.journal.protocol import ERA
from fencepost.sql import dialects, roles, urls
from fencepost.sql.fence import fences
from fencepost.sql.migrations import SchemaStatus

_JOURNALS: Final = ("likes", "write-behind")
_SQL_FEATURES: Final = (*_JOURNALS, "locks", "elections", "jobs")
_SCHEMA_FEATURES: Final = {
    "fence": _JOURNALS,
    "gate": ("write-behind",),
    "guards": ("locks", "elections", "jobs"),
    "likes": ("likes",),
    "reactions": ("likes",),
    "outbox": ("jobs",),
    "campus": ("campus",),
    "bookings": ("campus",),
    "details": ("campus",),
    "ends": ("campus",),
}
_UPGRADE: Final = (
    "Run `fencepost db upgrade`, or call create_tables(). In Django, run `manage.py migrate`."
)


def check_database(
    database: str | Engine,
    tables: Sequence[str] = (),
    client: ClientContext | None = None,
    expected: Sequence[str] = (),
) -> list[Finding]:
    """Check a database. An unreachable database is a finding too.

    Args:
        database: A SQLAlchemy URL or a sync engine.
        tables: The application's tables that flushes write. The default is every table.
        client: The client with which the senders of undelivered outbox rows are compared.
        expected: The schemas that the application is known to need.
    """
    check = partial(_check, tables=tables, expected=expected)
    try:
        if isinstance(database, str):
            findings, undelivered = urls.with_engine(database, check, read_only=True)
        else:
            findings, undelivered = urls.use(database, check)
    except FencepostError as error:
        fix = "Check the database URL, the user's privileges and the database server."
        return [Finding("danger", "database", " ".join(str(error).split()), fix, _SQL_FEATURES)]
    return [*findings, *check_outbox(undelivered, client)]


def _check(
    engine: Engine, tables: Sequence[str], expected: Sequence[str]
) -> tuple[list[Finding], list[Undelivered]]:
    undelivered = []
    with engine.connect() as connection:
        names = installed_schemas(connection)
        if names:
            names += [name for name in expected if name not in names]
        findings = [_danger(p, _SQL_FEATURES) for p in roles.check_writable(connection)]
        for name in names:
            schema = load_schema(name)
            hidden = roles.check_access(connection, [roles.Access(schema.version_table, "SELECT")])
            problems = hidden + roles.check_access(connection, roles.schema_access(schema))
            level: Level = "note" if name in OPTIONAL_SCHEMAS else "danger"
            findings += [
                Finding(level, "role", each.text, each.fix, _SCHEMA_FEATURES[name])
                for each in problems
            ]
            if not hidden:
                findings.append(status := _check_schema(schema.status(connection)))
                if name == "fence" and not problems and status.level != "danger":
                    findings += _check_like_formats(connection)
                if name == "outbox" and status.level != "danger":
                    undelivered = read_undelivered(connection)
        if not names:
            text = "The database has no fencepost tables that this role can see."
            findings.append(Finding("danger", "schema", text, _UPGRADE, _SQL_FEATURES))
        elif all(finding.check != "role" for finding in findings):
            text = "The database role may write to fencepost's tables."
            findings.append(Finding("ok", "role", text, features=_SQL_FEATURES))
        if tables or "fence" in names:
            findings += _check_application_tables(connection, tables, names)
        findings += check_exposure(connection, _SQL_FEATURES)
        findings += _check_settings(connection)
        for name in names:
            findings += estimate_tables(
                connection, load_schema(name).tables, _SCHEMA_FEATURES[name]
            )
        return findings, undelivered


def _danger(problem: roles.Problem, features: tuple[str, ...]) -> Finding:
    return Finding("danger", "role", problem.text, problem.fix, features)


def _check_application_tables(
    connection: Connection, selected: Sequence[str], installed: list[str]
) -> Iterator[Finding]:
    inspector = inspect(connection)
    own = {table.name for name in installed for table in load_schema(name).tables}
    tables = [name.rpartition(".")[::2] for name in selected] or [
        ("", name)
        for name in inspector.get_table_names()
        if name not in own and not name.startswith("fencepost_")
    ]
    for schema, name in tables:
        try:
            with warnings.catch_warnings(action="ignore"):  # Unknown column types do not matter.
                columns = inspector.get_columns(name, schema or None)
        except (NoSuchTableError, DBAPIError):  # MySQL hides a table that has only column grants.
            text = f"The table {name} does not exist, or this role cannot read its definition."
            fix = "Check its name and the role's privileges."
            yield Finding("danger" if selected else "note", "role", text, fix, _JOURNALS)
            continue
        table = Table(
            name, MetaData(), *[Column(c["name"]) for c in columns], schema=schema or None
        )
        needed = [roles.Access(table, privilege) for privilege in roles.PRIVILEGES]
        for problem in roles.check_access(connection, needed):
            # An application often has tables that it is meant only to read.
            level: Level = "note" if problem.kind == "privilege" and not selected else "warning"
            hint = (
                "" if selected else " If no flush writes this table, name the others with --table."
            )
            yield Finding(level, "role", problem.text, problem.fix + hint, _JOURNALS)


def _check_schema(status: SchemaStatus) -> Finding:
    tables, features = f"The {status.name} tables", _SCHEMA_FEATURES[status.name]
    if status.too_new:
        text = (
            f"{tables} are at revision {status.revision}, but this version supports {status.head}."
        )
        return Finding("danger", "schema", text, "Upgrade fencepost.", features)
    # Campus adds a new schema when it starts, so that is only a pending upgrade.
    is_new = status.name in CAMPUS_SCHEMAS and status.revision is None
    if status.missing and not is_new:
        return Finding(
            "danger", "schema", f"{tables} lack {', '.join(status.missing)}.", _UPGRADE, features
        )
    if not status.current:
        text = f"{tables} have not been upgraded to revision {status.head}."
        return Finding("warning", "schema", text, _UPGRADE, features)
    if status.absent:
        text = f"{tables} lack {', '.join(status.absent)}, so some checks are turned off."
        return Finding("warning", "schema", text, _UPGRADE, features)
    return Finding("ok", "schema", f"{tables} are at revision {status.head}.", features=features)


def _check_like_formats(connection: Connection) -> Iterator[Finding]:
    """Name the like caches that have a shard in format 1. A shard's epoch shows its format."""
    rows = {row.scope: row for row in connection.execute(select(fences))}
    for scope, row in sorted(rows.items()):
        if not row.shards or not (match := re.fullmatch("likes:([^:]+):([^:]+)", scope)):
            continue
        shards = filter(None, (rows.get(f"{scope}:{number:03d}") for number in range(row.shards)))
        # The two formats take turns, as journal.protocol.format_at describes.
        if not any(shard.epoch and shard.epoch // ERA % 2 == 0 for shard in shards):
            continue
        namespace, name = map(unescape, match.groups())
        text = (
            f"The like cache {name!r} in the namespace {namespace!r} reads from SQL, because "
            "processes of release 0.5 or earlier may share its journal (format 1)."
        )
        fix = (
            "Once they have stopped, run `fencepost likes finish-upgrade`. In Django, run "
            "`manage.py fencepost_likes finish-upgrade`."
        )
        yield Finding("note", "upgrade", text, fix, ("likes",))


def _check_settings(connection: Connection) -> Iterator[Finding]:
    def value(query: str) -> str:
        return str(connection.exec_driver_sql(query).scalar())

    lossy = "A database crash can undo a flush whose changes have already left the journal."
    if connection.dialect.name == "postgresql":
        for name in ("fsync", "synchronous_commit"):
            if value(f"SHOW {name}") == "off":
                yield Finding("warning", "database", lossy, f"Set {name} to on.", _JOURNALS)
    elif dialects.is_mysql(connection.dialect):
        if value("SELECT @@innodb_flush_log_at_trx_commit") != "1":
            yield Finding(
                "warning", "database", lossy, "Set innodb_flush_log_at_trx_commit to 1.", _JOURNALS
            )
        if "STRICT_" not in value("SELECT @@sql_mode"):
            text = "Strict mode is off, so ids and fencing tokens that do not fit are truncated."
            yield Finding(
                "warning", "database", text, "Add STRICT_TRANS_TABLES to sql_mode.", _SQL_FEATURES
            )
