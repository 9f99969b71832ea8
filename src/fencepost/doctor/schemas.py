"""The registry of all SQL schemas. Each one is imported on demand, because SQL is optional."""

import importlib
from typing import Final

lazy from sqlalchemy import Connection, inspect

lazy from fencepost.sql import gate  # noqa: F401 - PyInstaller finds no other import of it.
lazy from fencepost.sql.migrations import Schema

SCHEMA_MODULES: Final = {
    "fence": "fencepost.sql.fence",
    "gate": "fencepost.sql.gate",
    "guards": "fencepost.sql.guards",
    "likes": "fencepost.likes.sql.schema",
    "outbox": "fencepost.jobs.outbox",
    "campus": "fencepost.campus.domain.tables",
    "bookings": "fencepost.campus.domain.booking_tables",
    "details": "fencepost.campus.domain.detail_tables",
    "ends": "fencepost.campus.domain.end_tables",
}
OPTIONAL_SCHEMAS: Final = {"reactions": "fencepost.likes.sql.schema.reactions"}
"""A database is complete without these, and a role needs no privileges on them until they are used."""
ALL_SCHEMAS: Final = SCHEMA_MODULES | OPTIONAL_SCHEMAS
CAMPUS_SCHEMAS: Final = frozenset({"campus", "bookings", "details", "ends"})


def load_schema(name: str) -> Schema:
    """Import and return the schema with the given name."""
    schema: Schema = importlib.import_module(ALL_SCHEMAS[name]).SCHEMA
    return schema


def table_names(name: str) -> list[str]:
    """Return the names of a schema's tables, without its version table."""
    return [table.name for table in load_schema(name).tables]


def installed_schemas(connection: Connection) -> list[str]:
    """Return the names of the schemas that have a table or a version table in the database."""
    existing = set(inspect(connection).get_table_names())
    installed = []
    for name in ALL_SCHEMAS:
        # An application may have its own `activities` table, so that one does not identify campus.
        tables = ["campus_once"] if name == "campus" else table_names(name)
        comes_with_campus = name in CAMPUS_SCHEMAS and "campus" in installed
        if comes_with_campus or existing & {f"fencepost_version_{name}", *tables}:
            installed.append(name)
    return installed
