"""A versioned group of tables, and its state in a database. Reading the state needs no Alembic."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from sqlalchemy import Column, Connection, MetaData, String, Table, inspect, select

from fencepost.errors import ConfigMismatch


@dataclass(frozen=True, slots=True)
class SchemaStatus:
    """The state of one schema in a database.

    Attributes:
        name: The schema's name.
        revision: The recorded revision, or None if there is none.
        head: The newest revision that this version of fencepost has.
        installed: Whether any of the schema's tables exists.
        missing: Missing tables and columns, as ``table`` and ``table.column``.
        too_new: Whether the recorded revision is unknown to this version of fencepost.
        absent: The optional tables that the database lacks.
    """

    name: str
    revision: str | None
    head: str
    installed: bool
    missing: tuple[str, ...]
    too_new: bool
    absent: tuple[str, ...] = ()

    @property
    def current(self) -> bool:
        """Whether the schema is complete and at the newest revision."""
        return self.revision == self.head and not self.missing

    def reject_if_too_new(self) -> None:
        """Raise ``ConfigMismatch`` if a newer version of fencepost has upgraded the schema."""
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
        revisions: The folder of revision files, named ``r<revision>_<description>.py``.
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
        too_new = revision is not None and revision not in self.revisions
        absent = tuple(t.name for t in self.optional if not inspector.has_table(t.name, db_schema))
        head = self.revisions[-1]
        return SchemaStatus(self.name, revision, head, installed, missing, too_new, absent)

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
