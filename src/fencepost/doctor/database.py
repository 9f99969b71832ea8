"""Check a database's schema versions and the settings that fencepost depends on."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from sqlalchemy import Connection

from fencepost.doctor.findings import Finding
from fencepost.doctor.schemas import installed_schemas, load_schema
from fencepost.errors import FencepostError
from fencepost.sql import dialects, engines
from fencepost.sql.migrations import SchemaStatus

_JOURNALS: Final = ("likes", "write-behind")
_SQL_FEATURES: Final = (*_JOURNALS, "locks", "elections", "jobs")
_SCHEMA_FEATURES: Final = {
    "fence": _JOURNALS,
    "gate": ("write-behind",),
    "guards": ("locks", "elections", "jobs"),
    "likes": ("likes",),
    "outbox": ("jobs",),
    "campus": ("campus",),
}
_UPGRADE: Final = "Run `fencepost db upgrade`, or call create_tables()."


def check_database(url: str) -> list[Finding]:
    """Check the database at a SQLAlchemy URL. An unreachable database is a finding too."""
    try:
        with engines.temporary(url, read_only=True) as engine, engine.connect() as connection:
            names = installed_schemas(connection)
            findings = [_check_schema(load_schema(name).status(connection)) for name in names]
            if not names:
                text = "The database has no fencepost tables."
                findings.append(Finding("danger", "schema", text, _UPGRADE, _SQL_FEATURES))
            return [*findings, *_check_settings(connection)]
    except FencepostError as error:
        fix = "Check the database URL, the user's privileges and the database server."
        return [Finding("danger", "database", " ".join(str(error).split()), fix, _SQL_FEATURES)]


def _check_schema(status: SchemaStatus) -> Finding:
    tables, features = f"The {status.name} tables", _SCHEMA_FEATURES[status.name]
    if status.too_new:
        text = (
            f"{tables} are at revision {status.revision}, but this version supports {status.head}."
        )
        return Finding("danger", "schema", text, "Upgrade fencepost.", features)
    if status.missing:
        return Finding(
            "danger", "schema", f"{tables} lack {', '.join(status.missing)}.", _UPGRADE, features
        )
    if not status.current:
        text = f"{tables} have not been upgraded to revision {status.head}."
        return Finding("warning", "schema", text, _UPGRADE, features)
    return Finding("ok", "schema", f"{tables} are at revision {status.head}.", features=features)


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
