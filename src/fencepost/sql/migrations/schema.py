"""A versioned group of tables, and its state in a database. Reading the state needs no Alembic."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

from sqlalchemy import Column, Connection, MetaData, String, Table, Text, inspect, select

from fencepost.errors import ConfigMismatch

ADDITIVE: Final = "additive_revisions"
"""The column of a version table that lists the additive revisions, separated by spaces.

The first additive revision of a schema adds it.
"""


@dataclass(frozen=True, slots=True)
class SchemaStatus:
    """The state of one schema in a database.

    Attributes:
        name: The schema's name.
        revision: The recorded revision, or None if there is none.
        head: The newest revision that this version of fencepost has.
        installed: Whether any of the schema's tables exists.
        missing: Missing tables and columns, as ``table`` and ``table.column``.
        too_new: Whether the recorded revision is unknown to this version of fencepost, which
            cannot use the tables.
        absent: The optional tables that the database lacks.
        is_ahead: Whether the recorded revision is unknown, but this version can use the tables.
    """

    name: str
    revision: str | None
    head: str
    installed: bool
    missing: tuple[str, ...]
    too_new: bool
    absent: tuple[str, ...] = ()
    is_ahead: bool = False

    @property
    def current(self) -> bool:
        """Whether the schema is complete, and this version has no revision to apply."""
        return self.is_ahead or (self.revision == self.head and not self.missing)

    def reject_if_too_new(self) -> None:
        """Raise ``ConfigMismatch`` if only a newer version of fencepost can use the schema."""
        if self.too_new:
            raise ConfigMismatch(
                f"the {self.name} tables are at revision {self.revision!r}, which is newer than this "
                f"version of fencepost supports ({self.head}); upgrade fencepost. Nothing was changed"
            )


class Schema:
    """Tables that are versioned together.

    Args:
        name: A short name, which becomes part of the version table's name.
        tables: The current table definitions.
        revisions: The folder of revision files, named ``r<revision>_<description>.py``. They are
            numbered from ``0001``, without gaps.
        optional: Tables that an upgrade creates, but that no revision includes or requires.
    """

    def __init__(
        self, name: str, tables: Iterable[Table], revisions: Path, optional: Iterable[Table] = ()
    ) -> None:
        self.optional = tuple(optional)
        self.name = name
        self.tables = tuple(tables)
        self.folder = revisions
        self.version_table = Table(
            f"fencepost_version_{name}", MetaData(), Column("version_num", String(32))
        )
        # It has a table object of its own, because most databases lack the column.
        extended = Table(self.version_table.name, MetaData(), Column(ADDITIVE, Text))
        self.additive_column = extended.c[ADDITIVE]

    @cached_property
    def revisions(self) -> list[str]:
        """The revision ids, oldest first."""
        names = (path.stem for path in self.folder.glob("r[0-9]*.py"))
        return sorted(name.removeprefix("r").partition("_")[0] for name in names)

    def status(self, connection: Connection) -> SchemaStatus:
        """Inspect the database without changing it."""
        inspector, db_schema = inspect(connection), database_schema(connection)
        revision = None
        if inspector.has_table(self.version_table.name, db_schema):
            revision = connection.scalar(select(self.version_table))
        missing = self.missing(connection)
        installed = any(table.name not in missing for table in self.tables)
        is_unknown = revision is not None and revision not in self.revisions
        # Only the version that has written a revision can repair its tables.
        is_ahead = is_unknown and not missing and self.is_only_extended(connection, revision)
        too_new = is_unknown and not is_ahead
        absent = tuple(t.name for t in self.optional if not inspector.has_table(t.name, db_schema))
        head = self.revisions[-1]
        return SchemaStatus(
            self.name, revision, head, installed, missing, too_new, absent, is_ahead
        )

    def is_only_extended(self, connection: Connection, revision: str | None) -> bool:
        """Return whether ``revision`` follows this version's last one by additive steps alone."""
        head = int(self.revisions[-1])
        if revision is None or not revision.isdecimal() or int(revision) <= head:
            return False
        table, db_schema = self.version_table.name, database_schema(connection)
        columns = inspect(connection).get_columns(table, db_schema)
        if not any(column["name"] == ADDITIVE for column in columns):
            return False
        additive = (connection.scalar(select(self.additive_column)) or "").split()
        return all(f"{number:04d}" in additive for number in range(head + 1, int(revision) + 1))

    def missing(self, connection: Connection) -> tuple[str, ...]:
        """Return the tables and columns that the database lacks."""
        inspector, db_schema = inspect(connection), database_schema(connection)
        missing: list[str] = []
        for table in self.tables:
            if inspector.has_table(table.name, db_schema):
                found = {column["name"] for column in inspector.get_columns(table.name, db_schema)}
                missing += [str(column) for column in table.c if column.name not in found]
            else:
                missing.append(table.name)
        return tuple(missing)


def database_schema(connection: Connection) -> str | None:
    """Return the SQL schema that ``schema_translate_map`` selects for unqualified tables.

    Alembic and the inspector ignore that option, so the name is passed to them explicitly.
    """
    return (connection.get_execution_options().get("schema_translate_map") or {}).get(None)
