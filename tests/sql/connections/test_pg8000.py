"""pg8000 sends a statement in three parts, and only a transaction keeps those together."""

import contextlib

import pytest
import sqlalchemy as sa

from campus.proxies import pgbouncer
from fencepost.sql import transactions
from fencepost.sql.transactions import autocommit

every_level = pytest.mark.parametrize("level", [None, "AUTOCOMMIT", "SERIALIZABLE"])


@pytest.fixture(params=[True, False], ids=["protected", "control"])
def protected(request, monkeypatch):
    def without_transaction(connection, work):
        return work(connection.execution_options(isolation_level="AUTOCOMMIT"))

    if not request.param:
        monkeypatch.setattr(transactions, "_run_autocommit", without_transaction)
    return request.param


@contextlib.contextmanager
def pg8000_engine(url, **options):
    url = sa.make_url(url).set(drivername="postgresql+pg8000")
    if "host" in url.query:
        url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
    engine = sa.create_engine(url, **options)
    try:
        yield engine
    finally:
        engine.dispose()


def run(url, statement):
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None


def after_first_part(connection, action):
    """Call ``action`` once, when the server has parsed the next statement."""
    driver = connection.connection.driver_connection

    def describe(name):
        del driver.send_DESCRIBE_STATEMENT
        action()
        driver.send_DESCRIBE_STATEMENT(name)

    driver.send_DESCRIBE_STATEMENT = describe


def test_statement_is_committed_after_a_pre_ping(postgres_url, protected):
    run(postgres_url, "CREATE TABLE notes (n int)")
    with pg8000_engine(postgres_url, pool_pre_ping=True) as engine:
        engine.connect().close()
        autocommit(engine, lambda db: db.exec_driver_sql("INSERT INTO notes VALUES (1)"))
    assert run(postgres_url, "SELECT count(*) FROM notes") == int(protected)


@every_level
def test_migration_does_not_leave_the_connection_waiting(postgres_url, protected, level):
    def migrate():
        with contextlib.suppress(sa.exc.OperationalError):
            run(postgres_url, "SET lock_timeout = '50ms'; ALTER TABLE notes RENAME TO gone")

    def read(connection):
        after_first_part(connection, migrate)
        try:
            return connection.scalar(sa.text("SELECT count(*) FROM notes WHERE n = :n"), {"n": 1})
        except sa.exc.ProgrammingError:
            driver = connection.connection.driver_connection
            driver._usock.settimeout(0.2)
            with pytest.raises(connection.dialect.loaded_dbapi.InterfaceError) as raised:
                driver.cursor().execute("SELECT 1")
            with driver._sock:  # The traceback would keep this file of the socket open.
                connection.invalidate()
            return type(raised.value.__cause__)

    run(postgres_url, "CREATE TABLE notes (n int)")
    with pg8000_engine(postgres_url, isolation_level=level) as engine:
        assert autocommit(engine, read) == (0 if protected else TimeoutError)


@pytest.mark.extended
def test_pooler_does_not_run_the_statement_of_another_client(postgres_url, protected):
    def select(connection, owner):
        return connection.scalar(sa.text(f"SELECT '{owner}' WHERE 1 = :n"), {"n": 1})

    def read(connection):
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as other:
            after_first_part(connection, lambda: select(other, "theirs"))
            return select(connection, "ours")

    with pgbouncer(postgres_url, "default_pool_size = 2") as url, pg8000_engine(url) as engine:
        assert autocommit(engine, read) == ("ours" if protected else "theirs")


@every_level
def test_statement_takes_five_round_trips(postgres_url, level):
    def receive(context):
        replies.append(context)
        type(driver).handle_messages(driver, context)

    replies = []
    run(postgres_url, "CREATE TABLE notes (n int)")
    with pg8000_engine(postgres_url, isolation_level=level) as engine:
        driver = autocommit(engine, lambda db: db.connection.driver_connection)
        driver.handle_messages = receive
        autocommit(engine, lambda db: db.exec_driver_sql("INSERT INTO notes VALUES (%s)", (1,)))
    assert len(replies) == 5
    assert run(postgres_url, "SELECT count(*) FROM notes") == 1


@every_level
@pytest.mark.parametrize("divisor", [1, 0], ids=["success", "failure"])
def test_connection_returns_to_the_pool_as_it_came(postgres_url, level, divisor):
    def state():
        with engine.connect() as connection:
            driver = connection.connection.driver_connection
            flags = driver.autocommit, driver._in_transaction
            return *flags, connection.scalar(sa.text("SHOW transaction_isolation"))

    name = sa.make_url(postgres_url).database
    run(postgres_url, f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    with pg8000_engine(postgres_url, isolation_level=level) as engine:
        before = state()
        with contextlib.nullcontext() if divisor else pytest.raises(sa.exc.DBAPIError):
            autocommit(engine, lambda db: db.exec_driver_sql("SELECT 1 / %s", (divisor,)))
        assert state() == before
