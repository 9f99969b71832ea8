"""Repeatable DDL operations for revision files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from sqlalchemy import Column, Connection, inspect
from sqlalchemy.schema import SchemaItem

from fencepost.sql.migrations.schema import database_schema

if TYPE_CHECKING:
    from alembic.operations import Operations


class Migration:
    """The argument of a revision's ``upgrade`` function.

    It replaces ``alembic.op``, which is global to the process and so cannot serve concurrent
    upgrades or an upgrade that runs inside the application's own migration.

    Attributes:
        op: Alembic's operations. Make every change through them, so that ``--sql`` prints it.
        connection: A connection for reading only. With ``--sql`` it does not see earlier changes.
        schema: The SQL schema to pass to operations, or None for the default schema.
        dialect: ``sqlite``, ``postgresql`` or ``mysql``, which includes MariaDB.
    """

    def __init__(self, op: Operations, connection: Connection) -> None:
        self.op = op
        self.connection = connection
        self.schema = database_schema(connection)
        self.dialect = connection.dialect.name.replace("mariadb", "mysql")

    def has_table(self, table: str) -> bool:
        """Return whether the table exists."""
        return inspect(self.connection).has_table(table, self.schema)

    def has_column(self, table: str, name: str) -> bool:
        """Return whether the table exists and has the column."""
        return self.has_table(table) and any(
            column["name"] == name
            for column in inspect(self.connection).get_columns(table, self.schema)
        )

    def has_index(self, table: str, name: str) -> bool:
        """Return whether the table exists and has the index."""
        return self.has_table(table) and inspect(self.connection).has_index(
            table, name, self.schema
        )

    def create_table(self, name: str, *items: SchemaItem, **options: Any) -> None:
        """Create a table unless it exists. Create its indexes with ``create_index``."""
        if self.has_table(name):
            return
        if self.dialect == "mysql":
            prefix = self.connection.dialect.name
            options = {f"{prefix}_engine": "InnoDB", f"{prefix}_charset": "utf8mb4", **options}
        self.op.create_table(name, *items, schema=self.schema, **options)

    def add_column(self, table: str, column: Column[Any]) -> None:
        """Add a column unless it exists."""
        if not self.has_column(table, column.name):
            self.op.add_column(table, column, schema=self.schema)

    def create_index(self, name: str, table: str, columns: Sequence[Any], **options: Any) -> None:
        """Create an index unless it exists."""
        if not self.has_index(table, name):
            self.op.create_index(name, table, columns, schema=self.schema, **options)

    def drop_index(self, name: str, table: str) -> None:
        """Drop an index of an earlier revision unless it is already gone."""
        # With --sql, a missing table is created earlier in the script, together with the index.
        if self.has_index(table, name) or not self.has_table(table):
            self.op.drop_index(name, table, schema=self.schema)
