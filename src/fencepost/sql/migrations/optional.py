"""Upgrade a schema that the application may not use, unless the role lacks the right to."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.schema import CreateTable

from fencepost.sql import dialects, failures
from fencepost.sql.migrations.runner import upgrade_in
from fencepost.sql.migrations.schema import Schema, SchemaStatus, database_schema

log = logging.getLogger("fencepost.sql")


@contextlib.contextmanager
def skip_if_denied(schema: Schema) -> Iterator[None]:
    """Turn a missing privilege into a warning that the schema was skipped."""
    try:
        yield
    except DBAPIError as error:
        if not _is_denied(error):
            raise
        log.warning(
            "This database user may not create or upgrade the tables for %s, so they were skipped. "
            "Other features do not need them. To use %s, run `fencepost db upgrade --schema %s "
            "--database URL` as the owner of fencepost's tables, and grant access to the new ones: %s",
            *(schema.name, schema.name, schema.name, failures.message(error).partition("\n")[0]),
        )


def status_if_allowed(connection: Connection, schema: Schema) -> SchemaStatus | None:
    """Return the schema's status, or warn and return None if the role may not read it.

    Raises:
        ConfigMismatch: A newer version of fencepost has upgraded the schema.
    """
    status = None
    with skip_if_denied(schema), _keeping_transaction(connection):
        status = schema.status(connection)
        status.reject_if_too_new()
    return status


def upgrade_if_allowed(connection: Connection, schema: Schema) -> None:
    """Upgrade the schema in the caller's transaction, or warn and leave that transaction usable."""
    with skip_if_denied(schema), _keeping_transaction(connection):
        if dialects.is_mysql(connection.dialect):
            _require_mysql_create(connection, schema)
        upgrade_in(connection, [schema])


def _is_denied(error: DBAPIError) -> bool:
    return failures.is_denied(error) or failures.is_read_only(error)


def _keeping_transaction(connection: Connection) -> contextlib.AbstractContextManager[object]:
    """Return a savepoint if an error would abort the transaction, which only PostgreSQL does."""
    driver = connection.connection.dbapi_connection
    if connection.dialect.name != "postgresql" or getattr(driver, "autocommit", False):
        return contextlib.nullcontext()
    return connection.begin_nested()


def _require_mysql_create(connection: Connection, schema: Schema) -> None:
    """Raise the error of a role that may not create the schema's tables.

    Even a denied CREATE commits the transaction and destroys its savepoints. PREPARE checks the same
    privilege, and does neither.
    """
    name = database_schema(connection)
    create = CreateTable(schema.version_table, if_not_exists=True).compile(
        connection,
        schema_translate_map={None: name} if name else None,
        render_schema_translate=bool(name),
    )
    try:
        connection.execute(text("PREPARE fencepost_create FROM :sql"), {"sql": str(create)})
    except DBAPIError as error:  # A proxy may not support PREPARE.
        if _is_denied(error) or error.connection_invalidated:
            raise
    else:
        connection.exec_driver_sql("DEALLOCATE PREPARE fencepost_create")
