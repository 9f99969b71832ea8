"""Helpers for tests that run on several SQL databases."""

import time

DATABASES = ("sqlite", "postgres", "mariadb")


def async_url(url):
    """Return the same database's URL with an async driver. psycopg is both sync and async."""
    return url.replace("sqlite://", "sqlite+aiosqlite://").replace("+pymysql", "+aiomysql")


def run_script(engine, script):
    """Run several SQL statements as a command-line client would."""
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        driver = connection.connection.driver_connection
        if engine.name == "sqlite":
            driver.executescript(script)
        elif engine.name == "postgresql":
            driver.execute(script)
        else:
            for statement in script.split(";")[:-1]:
                driver.query(statement)


def schema_differences(engine):
    """Return how a database differs from the definitions of all fencepost and campus tables."""
    from alembic.autogenerate import compare_metadata
    from alembic.runtime.migration import MigrationContext

    from fencepost.doctor.schemas import SCHEMA_MODULES, load_schema

    schemas = [load_schema(name) for name in SCHEMA_MODULES]
    tables = {table.name: table.metadata for schema in schemas for table in schema.tables}
    options = {"include_name": lambda name, kind, _: kind != "table" or name in tables}
    with engine.connect() as connection:
        context = MigrationContext.configure(connection, opts=options)
        outdated = [schema.name for schema in schemas if not schema.status(connection).current]
        changes = compare_metadata(context, list(set(tables.values())))
    # Alembic 1.12 compares an Identity even though server defaults are not to be compared.
    identity = [("modify_default", None, "fencepost_outbox", "number")]
    return outdated + [
        change
        for change in changes
        if not isinstance(change, list) or [part[:4] for part in change] != identity
    ]


def wait_for_lock(engine, running):
    """Wait until a transaction is blocked on a row lock. Fail if the future ``running`` ends first."""
    query = (
        "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'"
        if engine.name == "mysql"
        else "SELECT count(*) FROM pg_stat_activity "
        "WHERE datname = current_database() AND wait_event_type = 'Lock'"
    )
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        while not int(connection.exec_driver_sql(query).one()[-1]):
            assert not running.done(), f"it finished without waiting: {running.result()}"
            time.sleep(0.01)
