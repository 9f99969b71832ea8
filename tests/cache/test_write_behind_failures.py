"""The write-behind failure policy for each failure, driver and database, with and without a gate."""

import asyncio
import contextvars
import inspect
import random
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from fencepost import AsyncClient, Client
from fencepost._core.port import run_sync
from fencepost.cache.protocol import flush
from fencepost.sql.gate import AsyncSqlGate, SqlGate

DRIVERS = {
    "sqlite": ["pysqlite", "aiosqlite"],
    "postgres": ["psycopg", "psycopg2", "asyncpg", "pg8000"],
    "mariadb": ["pymysql", "aiomysql"],
    "mysql": ["pymysql", "aiomysql"],
}
UPDATE = "UPDATE drafts SET title = :title WHERE id = :id"
DELETE = "DELETE FROM drafts WHERE id = :id"
INSERT = "INSERT INTO drafts (id, title) VALUES (:id, :title)"
OLD = dict.fromkeys("abcdef", "old")


def matrix(*cases):
    """Run each ``(databases, name, case)`` on every driver, with and without a gate."""
    params = []
    for number, (databases, name, case) in enumerate(cases):
        for database in databases.split():
            for index, driver in enumerate(DRIVERS[database]):
                for gate in ("gate", "plain"):
                    marks = []
                    # CI alternates the gate by driver, and the PostgreSQL drivers by case.
                    left_out = database == "postgres" and index // 2 != number % 2
                    if left_out or (gate == "gate") == bool(index % 2):
                        marks = [pytest.mark.robustness]
                    label = f"{name}-{database}-{driver}-{gate}"
                    params.append(
                        pytest.param((database, driver, gate), case, id=label, marks=marks)
                    )
    return pytest.mark.parametrize(("app", "case"), params, indirect=["app"])


def each(*statements):
    """Return a write function that runs the statements for one row after another."""

    def write(connection, rows):
        for row in rows:
            for statement in statements:
                connection.execute(sa.text(statement), row)

    return write


def many(connection, rows):
    connection.execute(sa.text(UPDATE), rows)


class Base(DeclarativeBase):
    pass


class Draft(Base):
    __tablename__ = "drafts"
    id: Mapped[str] = mapped_column(primary_key=True)
    title: Mapped[str]


def in_session(connection, rows):
    with Session(connection) as session:
        for row in rows:
            session.merge(Draft(**row))
        session.flush()


async def resolved(result):
    return await result if inspect.isawaitable(result) else result


class Application:
    """A table of drafts and its writer. New connections run the statements in ``on_connect``."""

    def __init__(self, url, driver, gated):
        self.admin = sa.create_engine(url, isolation_level="AUTOCOMMIT")
        url = sa.make_url(url)
        url = url.set(drivername=f"{url.get_backend_name()}+{driver}")
        if driver == "pg8000":
            url = url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
        self.is_async = url.get_dialect().is_async
        self.engine = (create_async_engine if self.is_async else sa.create_engine)(url)
        self.gate = (AsyncSqlGate if self.is_async else SqlGate)(self.engine) if gated else None
        self.write, self.on_connect, self.options = each(UPDATE), [], {}
        sa.event.listen(self.engine.pool, "connect", self._connected)

    def _connected(self, connection, record):
        for statement in self.on_connect:
            connection.cursor().execute(statement)
        connection.commit()

    def _save_in(self, connection, batch):
        entries = self.gate.admit(connection, batch) if self.gate else batch
        self.write(connection, [{"id": entry.key, "title": entry.value} for entry in entries])

    def save(self, batch):
        with self.engine.execution_options(**self.options).begin() as connection:
            self._save_in(connection, batch)

    async def save_async(self, batch):
        async with self.engine.execution_options(**self.options).begin() as connection:
            await connection.run_sync(self._save_in, batch)

    def sql(self, *statements):
        with self.admin.connect() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def rows(self):
        with self.admin.connect() as connection:
            return dict(connection.exec_driver_sql("SELECT id, title FROM drafts").all())

    async def call(self, name, *args):
        method = partial(getattr(self.writer, name), *args)
        return await (method() if self.is_async else asyncio.to_thread(method))

    async def set(self, **values):
        for key, value in values.items():
            await self.call("set", key, value)

    async def drain(self):
        """Empty the journal, and return the keys of the dead letters."""
        assert await self.call("drain", 20) == 0
        return sorted(letter.key for letter in await self.call("dead_letters"))

    async def assert_waits(self, keys):
        """Flush more often than ``tries``, and check that the values wait with a visible cause."""
        for _ in range(2):
            flush = self.writer._journal.flush(0, list(keys))
            with pytest.raises(Exception, match=r"\w"):
                await (flush if self.is_async else asyncio.to_thread(run_sync, flush))
        while not self.writer.stats()["failures"]:
            assert await self.call("drain", 0.01) == len(keys)
        backlog = await self.call("backlog")
        assert (backlog.values, await self.call("dead_letters")) == (len(keys), [])
        return backlog.failure

    async def reconnect(self, statement):
        self.on_connect.append(statement)
        await resolved(self.engine.dispose())


@pytest.fixture
async def app(request, url, server_url, namespace, monkeypatch):
    monkeypatch.setattr(flush, "OUTAGE_GRACE", 0.0)
    database, driver, gate = request.param
    app = Application(url, driver, gate == "gate")
    app.sql(
        "CREATE TABLE drafts (id varchar(9) PRIMARY KEY, title text, CHECK (title <> 'forbidden'))",
        "INSERT INTO drafts VALUES " + ", ".join(map(str, OLD.items())),
    )
    if app.gate:
        await resolved(app.gate.create_tables())
    if (
        database == "postgres"
    ):  # Row-level security does not apply to a superuser, so use a built-in role.
        app.sql("GRANT ALL ON ALL TABLES IN SCHEMA public TO pg_monitor")
        await app.reconnect("SET ROLE pg_monitor")
    client = (AsyncClient if app.is_async else Client).from_url(
        server_url, namespace=namespace, timeout=30
    )
    cache = client.cache("drafts", shards=1, on_down="raise")
    app.writer = cache.behind(app.save_async if app.is_async else app.save, gate=app.gate, tries=1)
    yield app
    await resolved(client.aclose() if app.is_async else client.close())
    await resolved(app.engine.dispose())
    app.admin.dispose()


@pytest.fixture
def url(request):
    return request.getfixturevalue(f"{request.node.callspec.params['app'][0]}_url")


def postgres_trigger(body, event="UPDATE", when="NEW.title = 'bad'"):
    return (
        f"CREATE FUNCTION f() RETURNS trigger AS $$ BEGIN {body}; END $$ LANGUAGE plpgsql "
        f"SECURITY DEFINER; CREATE TRIGGER t BEFORE {event} ON drafts FOR EACH ROW WHEN ({when}) "
        "EXECUTE FUNCTION f()"
    )


def sqlite_trigger(body, event="UPDATE", when="NEW.title = 'bad'"):
    return f"CREATE TRIGGER t BEFORE {event} ON drafts WHEN {when} BEGIN {body}; END"


def mysql_trigger(body):
    return (
        "CREATE TRIGGER t BEFORE UPDATE ON drafts FOR EACH ROW "
        f"IF NEW.title = 'bad' THEN {body}; END IF"
    )


def policy(rule):
    return (
        "ALTER TABLE drafts ENABLE ROW LEVEL SECURITY; CREATE POLICY open ON drafts USING (true); "
        f"CREATE POLICY p ON drafts AS RESTRICTIVE {rule}"
    )


ALL, MYSQL = " ".join(DRIVERS), "mariadb mysql"
NOTHING = "SELECT 1"
LONG = random.Random(1).randbytes(4000).hex()
SKIP, IGNORE = "RETURN NULL", "SELECT RAISE(IGNORE)"
HIDE_A = policy("USING (id <> 'a')")


@matrix(
    (ALL, "check", (NOTHING, "forbidden")),
    ("sqlite", "unbindable", (NOTHING, 2**63)),
    ("sqlite", "json", (sqlite_trigger("SELECT json(NEW.title)"), "bad")),
    ("postgres", "index-size", ("CREATE INDEX ON drafts (title)", LONG)),
    ("postgres", "nul", (NOTHING, "a\0b")),
    ("postgres", "assert", (postgres_trigger("ASSERT false"), "bad")),
    ("postgres", "policy", (policy("WITH CHECK (title <> 'bad')"), "bad")),
    (
        "postgres",
        "disconnect",
        (postgres_trigger("PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(9)"), "bad"),
    ),
    (MYSQL, "length", (NOTHING, "x" * 70_000)),
    (MYSQL, "signal", (mysql_trigger("SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = 5001"), "bad")),
    ("mysql", "json", (mysql_trigger("SET NEW.title = CAST(NEW.title AS JSON)"), "bad")),
)
async def test_bad_value_is_dead_lettered_alone_or_among_others(app, case):
    setup, bad = case
    app.sql(setup)
    await app.set(a=bad)
    assert await app.drain() == ["a"]
    await app.set(b="new", c=bad, d="new")
    assert await app.drain() == ["a", "c"]
    await app.set(a="corrected")
    assert await app.drain() == ["c"]
    assert app.rows() == OLD | {"a": "corrected", "b": "new", "d": "new"}


@matrix(
    ("postgres", "length", "ALTER TABLE drafts ALTER title TYPE varchar(9)"),
    (MYSQL, "length", "ALTER TABLE drafts MODIFY title varchar(9)"),
)
async def test_any_number_of_over_long_values_is_dead_lettered_on_a_quiet_site(app, case):
    app.sql(case)
    await app.set(**dict.fromkeys("abcde", "x" * 10))
    assert await app.drain() == list("abcde")


@matrix(
    (ALL, "table", ("ALTER TABLE drafts RENAME TO x", "ALTER TABLE x RENAME TO drafts", "drafts")),
    (
        ALL,
        "column",
        (
            "ALTER TABLE drafts RENAME COLUMN id TO x",
            "ALTER TABLE drafts RENAME COLUMN x TO id",
            "column",
        ),
    ),
    (
        "postgres",
        "privilege",
        ("REVOKE UPDATE ON drafts FROM pg_monitor", "GRANT ALL ON drafts TO pg_monitor", "denied"),
    ),
)
async def test_single_value_waits_while_its_statement_cannot_run(app, case):
    fault, repair, cause = case
    await app.set(a="new")
    app.sql(fault)
    assert cause in await app.assert_waits("a")
    app.sql(repair)
    assert (await app.drain(), app.rows()) == ([], OLD | {"a": "new"})


@matrix(
    ("sqlite", "trigger", (sqlite_trigger("SELECT RAISE(ABORT, 'no')"), "DROP TRIGGER t")),
    ("postgres", "policy", (policy("USING (false)"), "DROP POLICY p ON drafts")),
    (MYSQL, "trigger", (mysql_trigger("SIGNAL SQLSTATE '45000'"), "DROP TRIGGER t")),
)
async def test_values_wait_while_the_table_rejects_all_of_them(app, case):
    values = dict.fromkeys("abcd", "bad")
    await app.set(**values)
    app.sql(case[0])
    assert await app.assert_waits(values)
    app.sql(case[1])
    assert (await app.drain(), app.rows()) == ([], OLD | values)


@matrix(
    ("postgres", "session", "SET default_transaction_read_only = on"),
    (MYSQL, "session", "SET SESSION TRANSACTION READ ONLY"),
)
async def test_read_only_connections_are_discarded(app, case):
    await app.set(a="new")
    await app.reconnect(case)
    assert "only" in (await app.assert_waits("a")).lower()
    app.on_connect.remove(case)
    assert (await app.drain(), app.rows()) == ([], OLD | {"a": "new"})


@matrix(
    ("sqlite", "database", "PRAGMA busy_timeout = 0"),
    ("postgres", "row", "SET lock_timeout = 10"),
    ("mariadb", "row", "SET innodb_lock_wait_timeout = 0"),
)
async def test_value_waits_for_a_lock(app, case):
    await app.set(a="new")
    await app.reconnect(case)
    with app.admin.connect() as holder:
        other_request = contextvars.Context()
        other_request.run(holder.exec_driver_sql, "BEGIN")
        other_request.run(holder.execute, sa.text(UPDATE), {"id": "a", "title": "held"})
        assert "lock" in (await app.assert_waits("a")).lower()
        holder.exec_driver_sql("ROLLBACK")
    assert (await app.drain(), app.rows()) == ([], OLD | {"a": "new"})


@matrix(
    ("sqlite", "update", (sqlite_trigger(IGNORE), each(UPDATE))),
    ("sqlite", "executemany", (sqlite_trigger(IGNORE), many)),
    ("sqlite", "insert", (sqlite_trigger(IGNORE, "INSERT"), each(DELETE, INSERT))),
    ("postgres", "executemany", (postgres_trigger(SKIP), many)),
    ("postgres", "insert", (postgres_trigger(SKIP, "INSERT"), each(DELETE, INSERT))),
    ("postgres", "update-policy", (policy("FOR UPDATE USING (id <> 'a')"), in_session)),
    ("postgres", "hidden", (HIDE_A, each(UPDATE))),
    ("postgres", "hidden-executemany", (HIDE_A, many)),
)
async def test_skipped_write_is_dead_lettered_and_saved_by_a_replay(app, case):
    fault, app.write = case
    app.sql(fault)
    await app.set(a="bad", b="new", c="new")
    assert (await app.drain(), app.rows()) == (["a"], OLD | {"b": "new", "c": "new"})
    assert "affected no row" in (await app.call("dead_letters"))[0].reason
    if app.admin.name == "sqlite":
        app.sql("DROP TRIGGER t")
    else:
        app.sql("ALTER TABLE drafts DISABLE TRIGGER USER, DISABLE ROW LEVEL SECURITY")
    assert await app.call("replay_dead_letters") == 1
    assert (await app.drain(), app.rows()["a"]) == ([], "bad")


@matrix(
    ("sqlite", "trigger", sqlite_trigger(IGNORE, "DELETE", "OLD.id = 'a'")),
    ("postgres", "hidden", HIDE_A),
)
async def test_skipped_deletion_is_lost_only_without_the_check(app, case):
    app.sql(case)
    app.write = each(DELETE)
    await app.set(a=None, b=None)
    assert (await app.drain(), sorted(app.rows())) == (["a"], list("acdef"))
    app.options = {"fencepost_check_rows": False}
    await app.call("replay_dead_letters")
    assert (await app.drain(), app.rows()["a"]) == ([], "old")


SOFT_DELETE = "UPDATE drafts SET title = 'new' WHERE id = OLD.id; "
UPSERT = each(UPDATE, f"{INSERT} ON CONFLICT DO NOTHING")


@matrix(
    ("sqlite", "gone", (sqlite_trigger(IGNORE), many, "b")),
    ("sqlite", "returning", (sqlite_trigger(IGNORE), each(f"{UPDATE} RETURNING id"), "b")),
    ("sqlite", "soft", (sqlite_trigger(SOFT_DELETE + IGNORE, "DELETE", "1"), each(DELETE), "b")),
    ("postgres", "gone", (postgres_trigger(SKIP), many, "b")),
    ("postgres", "guard", (postgres_trigger(SKIP), each(f"{UPDATE} AND title = 'older'"), "")),
    (
        "postgres",
        "soft",
        (postgres_trigger(SOFT_DELETE + SKIP, "DELETE", "true"), each(DELETE), "b"),
    ),
    ("postgres", "open-policy", (policy("USING (true)"), each(UPDATE), "b")),
    ("postgres", "replace", (HIDE_A, each(DELETE, INSERT), "bz")),
    ("postgres", "orm", (HIDE_A, in_session, "bz")),
    ("postgres", "upsert", (HIDE_A, UPSERT, "bz")),
)
async def test_statement_that_rightly_affects_no_row_succeeds(app, case):
    setup, app.write, written = case
    app.sql(setup)
    await app.set(b="new", z="new")
    assert (await app.drain(), app.rows()) == ([], OLD | dict.fromkeys(written, "new"))


@matrix(("sqlite", "table", "UPDATE missing SET title = :title"))
async def test_error_that_the_application_wraps_is_still_examined(app, case):
    def write(connection, rows):
        try:
            each(case)(connection, rows)
        except sa.exc.DBAPIError as error:
            raise RuntimeError("not saved") from error

    app.write = write
    await app.set(a="new")
    assert await app.assert_waits("a") == "RuntimeError: not saved"


@matrix(("sqlite postgres", "autocommit", {"isolation_level": "AUTOCOMMIT"}))
async def test_failed_batch_loses_nothing_without_a_transaction(app, case):
    app.options = case
    await app.set(a="forbidden", b="new")
    assert (await app.drain(), app.rows()) == (["a"], OLD | {"b": "new"})
