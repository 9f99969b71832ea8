"""A single statement sees what the application's listeners have set for its transaction."""

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

import fencepost.cache.views.sessions.sqlalchemy
import fencepost.sql.user_code.save_many  # noqa: F401  These two modules listen to every engine.
from fencepost.sql.transactions import autocommit, autocommit_async

SET_TENANT = "SELECT set_config('app.tenant', 'shop', true)"


def choose_tenant(connection):
    connection.exec_driver_sql(SET_TENANT)


def choose_tenant_per_statement(_connection, cursor, *_):
    cursor.execute(SET_TENANT)


def tenant_and_autocommit(connection):
    tenant = connection.scalar(sa.text("SELECT current_setting('app.tenant', true)"))
    return tenant, connection.connection.dbapi_connection.autocommit


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "asyncpg"])
async def test_only_a_listener_of_the_application_costs_a_transaction(postgres_url, driver):
    url = sa.make_url(postgres_url).set(drivername=f"postgresql+{driver}")
    if driver.endswith("pg8000"):
        url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
    is_async = driver == "asyncpg"
    engine = (create_async_engine if is_async else sa.create_engine)(url, poolclass=sa.NullPool)
    plain = engine.sync_engine if is_async else engine

    async def read(engine):
        if is_async:
            return await autocommit_async(engine, tenant_and_autocommit)
        return autocommit(engine, tenant_and_autocommit)

    assert await read(engine) == (None, driver != "pg8000")  # It always needs a transaction.
    listeners = [(plain, "begin", choose_tenant), (sa.Engine, "begin", choose_tenant)]
    if is_async:
        listeners.append((plain, "before_cursor_execute", choose_tenant_per_statement))
    for listener in listeners:
        sa.event.listen(*listener)
        try:
            assert await read(engine) == ("shop", False)
            assert await read(engine.execution_options(logging_token="copy")) == ("shop", False)
        finally:
            sa.event.remove(*listener)


@pytest.mark.parametrize(
    ("module", "retval", "observes"),
    [
        ("sentry_sdk.integrations.sqlalchemy", False, True),
        ("opentelemetry.instrumentation.sqlalchemy.engine", True, True),
        ("ddtrace.contrib.internal.sqlalchemy.engine", False, True),
        ("ddtrace_tenants", False, False),
    ],
)
async def test_monitoring_costs_no_transaction(postgres_url, module, retval, observes):
    """Stand-ins are used, because the real packages patch the whole process."""

    class Tracer:
        def trace(self, _connection, _cursor, statement, parameters, *_):
            return statement, parameters

        trace.__module__ = module

    url = sa.make_url(postgres_url).set(drivername="postgresql+asyncpg")
    engine = create_async_engine(url, poolclass=sa.NullPool)
    sa.event.listen(engine.sync_engine, "before_cursor_execute", Tracer().trace, retval=retval)
    assert await autocommit_async(engine, tenant_and_autocommit) == (None, observes)
    sa.event.listen(engine.sync_engine, "before_cursor_execute", choose_tenant_per_statement)
    assert await autocommit_async(engine, tenant_and_autocommit) == ("shop", False)
