"""pg8000 differs from other drivers in its statements, isolation levels and TLS errors.

It sends a statement in three parts, and only a transaction keeps those together.
"""

import contextlib
import socket
from functools import partial

import pg8000
import pytest
import sqlalchemy as sa

from campus.proxies import pgbouncer
from fencepost import Unavailable
from fencepost.sql import dialects, failures, transactions
from fencepost.sql.transactions import autocommit, transact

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


def level_of(connection):
    return connection.exec_driver_sql("SHOW transaction_isolation").scalar()


def use_sqlalchemys_option(connection, level):
    connection.execution_options(isolation_level=level)
    return dialects.Transaction(connection, connection.commit, connection.rollback)


def test_other_clients_of_a_pooler_keep_their_level(postgres_url, monkeypatch):
    def levels_left_behind():
        seen = set()

        def look(*_):
            with site.connect() as connection:
                seen.add(level_of(connection))

        for options in ({}, {"isolation_level": "AUTOCOMMIT"}, {"pool_pre_ping": True}):
            with pg8000_engine(url, **options) as engine:
                # This event follows the commit, and precedes SQLAlchemy's own reset of the level.
                sa.event.listen(engine, "reset", look)
                assert transact(engine, level_of, write=False) == "repeatable read"
                assert transact(engine, level_of, write=True) == "read committed"
                sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql("SELECT 1"))
                assert autocommit(engine, level_of) == "read committed"
        return seen

    name = sa.make_url(postgres_url).database
    run(postgres_url, f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    with pgbouncer(postgres_url) as url, pg8000_engine(url) as site:
        assert levels_left_behind() == {"serializable"}
        monkeypatch.setattr(dialects, "_begin_pg8000", use_sqlalchemys_option)
        assert levels_left_behind() == {"repeatable read", "read committed"}


@every_level
def test_listeners_may_run_a_query_first(postgres_url, level):
    def choose(cursor, name, is_local):
        cursor.execute(f"SELECT set_config('app.{name}', 'set', {is_local})")

    def read(connection):
        assert not dialects.is_autocommit(connection)
        for name in listeners:
            assert connection.exec_driver_sql(f"SHOW app.{name}").scalar() == "set"
        return level_of(connection)

    listeners = {
        "connect": lambda driver, _: choose(driver.cursor(), "connect", False),
        "checkout": lambda driver, *_: choose(driver.cursor(), "checkout", False),
        "begin": lambda db: choose(db.connection.cursor(), "begin", True),
        "before_cursor_execute": lambda _, cursor, *__: choose(
            cursor, "before_cursor_execute", True
        ),
    }
    with pg8000_engine(postgres_url, isolation_level=level, pool_pre_ping=True) as engine:
        for event, listener in listeners.items():
            sa.event.listen(engine, event, listener)
        assert transact(engine, read, write=False) == "repeatable read"
        assert transact(engine, read, write=True) == "read committed"
        assert autocommit(engine, read) == "read committed"


@every_level
def test_every_end_of_a_transaction_restores_the_connection(postgres_url, level):
    def state():
        with engine.connect() as connection:
            driver = connection.connection.driver_connection
            return driver, driver.autocommit, driver._in_transaction, level_of(connection)

    def insert(connection):
        connection.exec_driver_sql("INSERT INTO notes VALUES (1)")

    def fail(connection):
        insert(connection)
        raise LookupError

    run(postgres_url, "CREATE TABLE notes (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    with pg8000_engine(postgres_url, isolation_level=level, pool_reset_on_return=None) as engine:
        before = state()
        with pytest.raises(LookupError):
            transact(engine, fail, write=True)
        assert state() == before
        transact(engine, insert, write=True)
        assert state() == before
        with pytest.raises(sa.exc.DBAPIError):  # COMMIT fails.
            transact(engine, insert, write=True)
        assert state() == before

        failing = engine.execution_options(logging_token="failing")
        sa.event.listen(failing, "begin", fail)
        autocommit(failing, lambda _: None)
        assert state() == before
        with pytest.raises(LookupError):
            transact(failing, insert, write=True)
        assert state() == before
    assert run(postgres_url, "SELECT count(*) FROM notes") == 1


def test_transaction_replaces_a_connection_that_was_closed_while_idle(postgres_url):
    def identify(connection):
        pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        return pid, connection.connection.driver_connection._sock

    with pg8000_engine(postgres_url) as engine:
        pid, file = transact(engine, identify, write=False)
        run(postgres_url, f"SELECT pg_terminate_backend({pid}, 60000)")
        assert transact(engine, level_of, write=False) == "repeatable read"
    with contextlib.suppress(OSError):  # pg8000 leaves this file of the socket open.
        file.close()


def tls_error(answer):
    """Return the error of a transaction whose server has given ``answer`` to the request for TLS."""
    ours, server = socket.socketpair()
    with ours, server:
        if answer is None:
            server.close()
        else:
            server.sendall(answer)
            server.shutdown(socket.SHUT_WR)
        connect = partial(pg8000.Connection, "site", sock=ours, ssl_context=True)
        with (
            pg8000_engine("postgresql://site@/site", creator=connect) as engine,
            pytest.raises(Unavailable) as raised,
        ):
            transact(engine, level_of, write=False)
    return raised.value


@pytest.mark.parametrize(
    "answer", [b"", None, b"E", b"S"], ids=["closed", "reset", "error", "closed in the handshake"]
)
def test_connection_that_ends_before_tls_is_an_outage(answer):
    error = tls_error(answer)
    assert not failures.is_misconfigured(error.__cause__)
    assert "refuses" not in str(error)


def test_control_pg8000s_message_hides_the_outage(monkeypatch):
    monkeypatch.setattr("fencepost._libraries.drivers.pg8000_ssl_reply", lambda _: None)
    assert failures.is_misconfigured(tls_error(b"").__cause__)


def test_server_without_tls_is_a_wrong_configuration(postgres_url):
    with (
        pg8000_engine(postgres_url, connect_args={"ssl_context": True}) as engine,
        pytest.raises(Unavailable, match="refuses SSL") as raised,
    ):
        transact(engine, level_of, write=False)
    assert failures.is_misconfigured(raised.value.__cause__)
