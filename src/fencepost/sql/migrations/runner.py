"""Apply pending revisions, or render them as a SQL script.

Concurrent upgrades take turns on a database lock, and each one reads the versions again once it has
the lock. The database releases the lock if its holder dies. On SQLite and PostgreSQL an upgrade is
one transaction. On MySQL the next upgrade repeats the revision that was interrupted.
"""

import asyncio
import contextlib
import importlib
import io
import logging
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.schema import CreateTable, SchemaItem
lazy from alembic.operations import Operations
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from fencepost import _lazy
from fencepost._core.sql_limits import Watched
from fencepost.errors import Refused, Unavailable
from fencepost.sql import dialects, failures
from fencepost.sql.connections import engines
from fencepost.sql.migrations.schema import ADDITIVE, Schema, SchemaStatus, database_schema

__dir__ = _lazy.imported_names(globals())

log = logging.getLogger("fencepost.sql")

LOCK_TIMEOUT = 300.0
"""Seconds to wait for another upgrade, which may be building an index on a large table."""
_POLL_INTERVAL: Final = 0.1
_POSTGRES_LOCK_ID: Final = int.from_bytes(b"fencepst")
# Lock names are global to a MySQL server and limited to 64 characters.
_MYSQL_LOCK_NAME: Final = sa.func.left(sa.func.concat_ws(":", "fencepost", sa.func.database()), 64)

API_ROLES = ("anon", "anonymous", "authenticated", "web_anon")
"""The usual names of the roles that such services give to visitors."""
_ANY_ROLE: Final = "SELECT 1 FROM pg_roles WHERE rolname IN :roles"
_REVOKES: Final = """
    SELECT DISTINCT 'REVOKE ALL ON ' || CAST(CAST(c.oid AS regclass) AS text)
        || ' FROM ' || quote_ident(r.rolname) || ' CASCADE'
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace,
        aclexplode(c.relacl) granted JOIN pg_roles r ON r.oid = granted.grantee
    WHERE c.relname ~ '^fencepost_' AND COALESCE(n.nspname = :schema, pg_table_is_visible(c.oid))
    AND r.rolname IN :roles AND r.oid <> c.relowner AND granted.grantor = c.relowner
    AND pg_has_role(c.relowner, 'USAGE') AND current_setting('transaction_read_only') = 'off'
"""


class _Busy(Exception):
    """Another connection holds the upgrade lock."""


def upgrade(engine: sa.Engine, *schemas: Schema, strict: bool = False) -> None:
    """Create the schemas' tables or upgrade them in place. Any number of processes may call this.

    A database that is up to date is only read. If the user may not run DDL but every table and
    column exists, a warning is logged and the database stays as it is, unless ``strict`` is true.

    Raises:
        ConfigMismatch: A newer version of fencepost has upgraded the database. Nothing was changed.
        Refused: The tables cannot be upgraded.
        Unavailable: Another connection held the lock for ``LOCK_TIMEOUT`` seconds.
        DBAPIError: The database is unreachable or rejected a statement.
    """
    for delay in _retry_delays():
        engines.prepare(engine)
        with Watched(), engine.connect() as connection:
            if _try_upgrade(connection, schemas, strict):
                return
        time.sleep(delay)


async def upgrade_async(engine: AsyncEngine, *schemas: Schema) -> None:
    """Create or upgrade the schemas' tables on an async engine, with the errors of ``upgrade``."""
    for delay in _retry_delays():
        engines.prepare(engine)
        with Watched():
            async with engine.connect() as connection:
                if await connection.run_sync(_try_upgrade, schemas):
                    return
        await asyncio.sleep(delay)


def upgrade_sql(engine: sa.Engine, *schemas: Schema) -> str:
    """Return the statements that ``upgrade`` would run now. The database is only read."""
    output = io.StringIO()
    with engine.connect() as connection:
        for schema, status in _pending(connection, schemas):
            output.write(f"-- Schema: {schema.name}\n")
            _run_revisions(connection, schema, status, output)
        for table in _absent(connection, schemas):
            output.write(f"{_create_sql(connection, CreateTable(table)).strip()};\n\n")
        output.write(_revoke_script(connection))
    sql = output.getvalue()
    if sql and not dialects.is_mysql(engine.dialect):
        return f"BEGIN;\n\n{sql}COMMIT;\n"
    return sql


def _create_sql(connection: sa.Connection, statement: CreateTable) -> str:
    """Render a statement for the SQL schema that the connection selects."""
    translation = {None: name} if (name := database_schema(connection)) else None
    compiled = statement.compile(
        connection, schema_translate_map=translation, render_schema_translate=bool(name)
    )
    return str(compiled)


def _retry_delays() -> Iterator[float]:
    deadline = time.monotonic() + LOCK_TIMEOUT
    yield _POLL_INTERVAL
    log.info("Waiting for another connection's lock before upgrading the tables")
    while time.monotonic() < deadline:
        yield _POLL_INTERVAL
    raise Unavailable(
        f"the tables were not upgraded: another connection held the lock for {LOCK_TIMEOUT:g} s"
    )


def _pending(
    connection: sa.Connection, schemas: Sequence[Schema]
) -> list[tuple[Schema, SchemaStatus]]:
    dialects.require_supported(connection.dialect)
    statuses = [(schema, schema.status(connection)) for schema in schemas]
    for _, status in statuses:
        status.reject_if_too_new()
    return [(schema, status) for schema, status in statuses if not status.current]


def _absent(connection: sa.Connection, schemas: Sequence[Schema]) -> list[sa.Table]:
    """Return the optional tables that the database lacks."""
    inspector, db_schema = sa.inspect(connection), database_schema(connection)
    optional = [table for schema in schemas for table in schema.optional]
    return [table for table in optional if not inspector.has_table(table.name, db_schema)]


def upgrade_in(connection: sa.Connection, schemas: Sequence[Schema]) -> None:
    """Upgrade the schemas in the caller's transaction. The caller must exclude other upgrades."""
    for schema, status in _pending(connection, schemas):
        _apply(connection, schema, status)
    for table in _absent(connection, schemas):
        table.create(connection)
    for statement in revokes(connection):
        connection.exec_driver_sql(statement)


def _try_upgrade(
    connection: sa.Connection, schemas: Sequence[Schema], strict: bool = False
) -> bool:
    """Upgrade the schemas, or return False if another connection holds the lock."""
    try:
        is_outdated = _pending(connection, schemas) or _absent(connection, schemas)
        if is_outdated or revokes(connection):
            connection.rollback()
            with contextlib.suppress(ImportError):  # The slow import must not count as idle time.
                importlib.import_module("alembic.operations")
            with _locked_transaction(connection):
                upgrade_in(connection, schemas)
    except _Busy:
        return False
    except DBAPIError as error:
        if failures.is_locked(error):
            return False
        if strict or not failures.is_denied(error):
            raise
        connection.rollback()
        if any(schema.missing(connection) for schema in schemas):
            raise
        log.warning(
            "This database user may not upgrade fencepost's tables, so they are used as they are. "
            "Run `fencepost db upgrade --database URL` (in Django, `manage.py migrate`) as their "
            "owner, and grant SELECT on fencepost_version_*: %s",
            error.orig,
        )
    return True


@contextlib.contextmanager
def _locked_transaction(connection: sa.Connection) -> Iterator[None]:
    transaction = dialects.begin(connection, write=True)  # On SQLite this takes the lock.
    mysql = dialects.is_mysql(connection.dialect)
    try:
        if connection.dialect.name != "sqlite":
            lock = (
                sa.func.get_lock(_MYSQL_LOCK_NAME, 0)
                if mysql
                else sa.func.pg_try_advisory_xact_lock(_POSTGRES_LOCK_ID)
            )
            if not connection.scalar(sa.select(lock)):
                raise _Busy
        yield
        if mysql:
            _release_mysql_lock(connection, "COMMIT")
        transaction.commit()
    except BaseException:
        with contextlib.suppress(DBAPIError, InvalidRequestError):
            if mysql:
                _release_mysql_lock(connection, "ROLLBACK")
            transaction.rollback()
        raise


def _release_mysql_lock(connection: sa.Connection, end: str) -> None:
    """Release the lock after the transaction has ended, but while its idle limit still applies."""
    connection.exec_driver_sql(end)
    connection.execute(sa.select(sa.func.release_lock(_MYSQL_LOCK_NAME)))


def _apply(connection: sa.Connection, schema: Schema, status: SchemaStatus) -> None:
    _run_revisions(connection, schema, status)
    if missing := schema.missing(connection):
        raise Refused(
            f"cannot upgrade the {schema.name} tables because they lack {', '.join(missing)}; "
            "if fencepost did not create the table, rename it. Otherwise add the columns"
        )
    if status.installed:
        log.info("Upgraded the %s tables to revision %s", schema.name, status.head)


def _run_revisions(
    connection: sa.Connection,
    schema: Schema,
    status: SchemaStatus,
    output: io.StringIO | None = None,
) -> None:
    """Run the pending revisions, or write their statements to ``output``."""
    # Alembic is slow to import, and most starts have nothing to upgrade.
    try:
        import alembic.runtime.plugins  # noqa: F401 - without it, autogenerate drops the tables
        from alembic.operations import Operations
        from alembic.runtime.migration import MigrationContext, MigrationStep
        from alembic.script import ScriptDirectory
    except ImportError as error:
        raise Refused(
            "creating tables requires Alembic 1.18 or newer; install the `sql` extra"
        ) from error

    # If tables were dropped but the version table was not, replay the history to recreate them.
    start = status.revision if status.installed and status.revision != status.head else None
    scripts = ScriptDirectory(str(schema.folder), version_locations=[str(schema.folder)])
    pending = list(scripts.iterate_revisions("head", start))[::-1]
    additive = sorted(
        script.revision
        for script in scripts.walk_revisions()
        if getattr(script.module, "additive", False)
    )
    # A script that starts from nothing creates the version table again, without any further column.
    has_new_table = output is not None and start is None

    def steps(*_: object) -> Iterator[MigrationStep]:
        # On MySQL, a running process sees each step, so it must see the record first. Elsewhere the
        # record comes last, because its lock would block those processes until the commit.
        records_first = dialects.is_mysql(connection.dialect)
        needs_record = any(script.revision in additive for script in pending)
        for script in pending:
            if needs_record and records_first and script.revision in additive:
                _record_additive(migration, schema, additive, has_new_table)
                needs_record = False
            yield MigrationStep.upgrade_from_script(scripts.revision_map, script)
        if needs_record:
            _record_additive(migration, schema, additive, has_new_table)

    options: dict[str, Any] = {
        "fn": steps,
        "version_table": schema.version_table.name,
        "version_table_schema": database_schema(connection),
    }
    if output is not None:
        options.update(as_sql=True, output_buffer=output, starting_rev=start, literal_binds=True)
        options["transactional_ddl"] = False  # upgrade_sql wraps all schemas in one transaction.
    context = MigrationContext.configure(connection, opts=options)
    migration = Migration(Operations(context), connection)
    if start is None and migration.has_table(schema.version_table.name):
        if output is None:
            connection.execute(sa.delete(schema.version_table))
        else:  # Alembic's script always creates the version table when it starts from nothing.
            migration.op.drop_table(schema.version_table.name, schema=migration.schema)
    context.run_migrations(migration=migration)


def _record_additive(
    migration: Migration, schema: Schema, revisions: Sequence[str], has_new_table: bool
) -> None:
    """Store the list from which an older version of fencepost learns that it can use the tables."""
    name = schema.version_table.name
    if has_new_table or not migration.has_column(name, ADDITIVE):
        migration.op.add_column(name, sa.Column(ADDITIVE, sa.Text), schema=migration.schema)
    table = sa.table(name, sa.column(ADDITIVE, sa.Text), schema=migration.schema)
    migration.op.execute(table.update().values({ADDITIVE: " ".join(revisions)}))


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

    def __init__(self, op: Operations, connection: sa.Connection) -> None:
        self.op = op
        self.connection = connection
        self.schema = database_schema(connection)
        self.dialect = connection.dialect.name.replace("mariadb", "mysql")

    def has_table(self, table: str) -> bool:
        """Return whether the table exists."""
        return sa.inspect(self.connection).has_table(table, self.schema)

    def has_column(self, table: str, name: str) -> bool:
        """Return whether the table exists and has the column."""
        return self.has_table(table) and any(
            column["name"] == name
            for column in sa.inspect(self.connection).get_columns(table, self.schema)
        )

    def has_index(self, table: str, name: str) -> bool:
        """Return whether the table exists and has the index."""
        return self.has_table(table) and sa.inspect(self.connection).has_index(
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

    def add_column(self, table: str, column: sa.Column[Any]) -> None:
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


# -- Taking fencepost's tables away from the visitors of a hosted PostgreSQL's HTTP API.
#
# Supabase and other PostgREST services grant every new table to the roles of those visitors. Only direct
# grants are revoked, so a site can give such a role access through a role of its own.


def revokes(connection: sa.Connection) -> list[str]:
    """Return the REVOKE statements that are needed, and that this connection may run."""
    if connection.dialect.name != "postgresql":
        return []
    return [*connection.scalars(_revokes(connection))]


def _revoke_script(connection: sa.Connection) -> str:
    """Return a statement that runs ``revokes`` later, or nothing if there are no such roles."""
    if connection.dialect.name != "postgresql" or not connection.scalar(_with_roles(_ANY_ROLE)):
        return ""
    query = _revokes(connection).compile(connection, compile_kwargs={"literal_binds": True})
    loop = f"FOR statement IN {query} LOOP EXECUTE statement; END LOOP;"
    return f"DO $$ DECLARE statement text; BEGIN {loop} END $$;\n\n"


def _revokes(connection: sa.Connection) -> sa.TextClause:
    schema = sa.bindparam("schema", database_schema(connection), sa.String)
    return _with_roles(_REVOKES).bindparams(schema)


def _with_roles(query: str) -> sa.TextClause:
    return sa.text(query).bindparams(sa.bindparam("roles", API_ROLES, sa.String, expanding=True))


# -- A schema that the application may not use, which is upgraded if the role has the right.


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


def status_if_allowed(connection: sa.Connection, schema: Schema) -> SchemaStatus | None:
    """Return the schema's status, or warn and return None if the role may not read it.

    Raises:
        ConfigMismatch: A newer version of fencepost has upgraded the schema.
    """
    status = None
    with skip_if_denied(schema), _keeping_transaction(connection):
        status = schema.status(connection)
        status.reject_if_too_new()
    return status


def upgrade_if_allowed(connection: sa.Connection, schema: Schema) -> None:
    """Upgrade the schema in the caller's transaction, or warn and leave that transaction usable."""
    with skip_if_denied(schema), _keeping_transaction(connection):
        if dialects.is_mysql(connection.dialect):
            _require_mysql_create(connection, schema)
        upgrade_in(connection, [schema])


def _is_denied(error: DBAPIError) -> bool:
    return failures.is_denied(error) or failures.is_read_only(error)


def _keeping_transaction(connection: sa.Connection) -> contextlib.AbstractContextManager[object]:
    """Return a savepoint if an error would abort the transaction, which only PostgreSQL does."""
    driver = connection.connection.dbapi_connection
    if connection.dialect.name != "postgresql" or getattr(driver, "autocommit", False):
        return contextlib.nullcontext()
    return connection.begin_nested()


def _require_mysql_create(connection: sa.Connection, schema: Schema) -> None:
    """Raise the error of a role that may not create the schema's tables.

    Even a denied CREATE commits the transaction and destroys its savepoints. PREPARE checks the same
    privilege, and does neither.
    """
    create = _create_sql(connection, CreateTable(schema.version_table, if_not_exists=True))
    try:
        connection.execute(sa.text("PREPARE fencepost_create FROM :sql"), {"sql": create})
    except DBAPIError as error:  # A proxy may not support PREPARE.
        if _is_denied(error) or error.connection_invalidated:
            raise
    else:
        connection.exec_driver_sql("DEALLOCATE PREPARE fencepost_create")
