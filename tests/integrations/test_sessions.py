"""Cached functions inside real SQLAlchemy transactions."""

import asyncio
from contextlib import suppress
from contextvars import Context, copy_context

import pytest
from sqlalchemy import create_engine, select, text, update
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session
from sqlalchemy.pool import AsyncAdaptedQueuePool

from fencepost import AsyncClient, Refused
from fencepost._transactions.statements import may_write
from fencepost.cache.engine.waiting import Invalidation
from fencepost.cache.views.sessions import observers
from fencepost.cache.views.sessions import sqlalchemy as tracking
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from support.servers.databases import async_url
from support.until import until, until_sync


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    credit: Mapped[int]


@pytest.fixture
def engine(request):
    engine = create_engine(request.getfixturevalue(f"{getattr(request, 'param', 'sqlite')}_url"))
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all([User(id=1, credit=49), User(id=2, credit=0)])
    yield engine
    engine.dispose()


@pytest.fixture
def cache(client):
    return client.cache("users", ttl=3600)


@pytest.fixture
def credit(cache):
    @cache.cached("credit:{user}")
    def credit(session: Session, user: int) -> int:
        return session.get(User, user).credit

    return credit


def raise_credit(engine, cache):
    with Session(engine) as writer, writer.begin():
        writer.get(User, 1).credit = 59
        invalidate_on_commit(writer, cache, "credit:1")


@pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("kind", ["session", "connection", "bound session", "control"])
def test_old_snapshot_is_not_cached(engine, cache, kind):
    repeatable = engine.execution_options(isolation_level="REPEATABLE READ")
    with Session(repeatable) if kind == "session" else repeatable.connect() as reader:
        reader.execute(select(User.id))
        raise_credit(engine, cache)
        source = Session(reader) if kind == "bound session" else reader
        query = select(User.credit).where(User.id == 1)
        declared = None if kind == "control" else source
        assert cache.get("credit:1", lambda: source.scalar(query), session=declared) == 49
    assert (cache.peek("credit:1") is None) == (kind != "control")


@pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT", "REPEATABLE READ"])
@pytest.mark.parametrize("kind", ["session", "connection"])
def test_value_read_before_an_invalidation_is_not_stored(engine, cache, level, kind):
    bind = engine.execution_options(isolation_level=level)
    with Session(bind) if kind == "session" else bind.connect() as reader:
        earlier = reader.scalar(select(User.credit).filter_by(id=1))
        raise_credit(engine, cache)
        for key in ("credit:1", "unchanged"):
            assert cache.get(key, lambda: earlier, session=reader) == 49
    assert cache.peek("credit:1") is None
    assert cache.peek("unchanged").value == 49


@pytest.mark.parametrize("kept", ["in its transaction", "after a commit", "from another session"])
def test_old_row_of_the_identity_map_is_not_cached(engine, cache, credit, kept):
    with Session(engine, expire_on_commit=False) as first, Session(engine) as second:
        reader, row = first, first.get(User, 1)
        if kept == "after a commit":
            first.commit()
        raise_credit(engine, cache)
        if kept == "from another session":
            first.close()
            (reader := second).add(row)
        reader.get(User, 2)
        assert credit(reader, 1) == 49
        assert cache.peek("credit:1") is None
        reader.rollback()  # This expires the row.
        assert credit(reader, 1) == cache.peek("credit:1").value == 59


@pytest.mark.parametrize("expires", [False, True])
def test_transaction_does_not_scan_the_rows_of_a_session_without_a_cache(
    engine, cache, expires, monkeypatch
):
    scans = []
    with Session(engine, expire_on_commit=expires) as session:
        session.add_all(users := [User(id=id, credit=0) for id in range(3, 200)])
        session.commit()
        monkeypatch.setattr(observers, "row_states", lambda session: scans.append(session) or [])
        users[0].credit = 1
        session.commit()
    assert not scans


def test_changed_interface_of_sqlalchemy_only_bypasses_the_cache(
    engine, cache, credit, monkeypatch, caplog, request
):
    request.addfinalizer(observers.tracking_failed.clear)
    monkeypatch.setattr(observers, "row_states", lambda session: session.renamed)
    with Session(engine) as session:
        assert session.get(User, 1).credit == credit(session, 1) == 49
    assert cache.peek("credit:1") is None
    assert caplog.text.count("cannot observe the sessions") == 1


def test_read_only_request_fills_the_cache(engine, cache, credit):
    def request():
        with Session(engine) as session:
            session.get(User, 2)
            return credit(session, user=1) == 59 and cache.peek("credit:1")

    raise_credit(engine, cache)
    until_sync(request)


WRITES = {
    "unflushed": lambda session: setattr(session.get(User, 1), "credit", 1),
    "statement": lambda session: session.execute(update(User).values(credit=1)),
    "driver": lambda session: session.connection().exec_driver_sql("update users set credit = 1"),
    "savepoint": lambda session: (session.begin_nested(), WRITES["statement"](session)),
}


@pytest.mark.parametrize("write", WRITES)
def test_writer_reads_its_changes_and_caches_none(engine, cache, credit, write):
    with Session(engine) as session:
        for _ in range(2):  # The second pass finds an entry.
            WRITES[write](session)
            assert credit(session, 1) == 1
            session.rollback()
            assert credit(session, 1) == cache.peek("credit:1").value == 49


@pytest.mark.parametrize("kind", ["session", "connection"])
@pytest.mark.parametrize("ending", ["rollback", "commit"])
def test_loader_that_rolls_back_its_own_write_caches_nothing(engine, cache, kind, ending):
    def load():
        source.execute(update(User).values(credit=1))
        value = source.scalar(select(User.credit))
        getattr(source, ending)()
        return value

    with Session(engine) if kind == "session" else engine.connect() as source:
        assert cache.entry("k", load, session=source).published == (ending == "commit")
        assert cache.entry("later", lambda: 1, session=source).published


def test_error_of_a_loader_that_has_written_is_not_cached(engine, client):
    cache = client.cache("users", error_ttl=600)
    with Session(engine) as session, pytest.raises(ZeroDivisionError):
        cache.get("k", lambda: (WRITES["statement"](session), 1 / 0), session=session)
    assert cache.get("k", lambda: 1) == 1


def test_session_that_is_a_default_argument_is_observed(engine, cache):
    with Session(engine) as session, Session(engine) as other:

        @cache.cached("c:{user}")
        def credit(user, db=session):
            return db.get(User, user).credit

        WRITES["unflushed"](session)
        assert (credit(1), cache.peek("c:1")) == (1, None)
        assert credit(1, other) == cache.peek("c:1").value == 49


def test_registered_invalidation_counts_as_a_write(engine, cache):
    with Session(engine) as session:
        invalidate_on_commit(session, cache, "k")
        assert cache.entry("k", lambda: 1, session=session).reason == "uncommitted"
        session.commit()
        assert cache.entry("k", lambda: 1, session=session).published


@pytest.mark.parametrize(
    ("statement", "writes"),
    [
        ("/* app */ -- note\n (select updated FROM t) FOR UPDATE", False),
        ("SET LOCAL app.tenant = 7", False),
        ("WITH a AS (SELECT 1) SELECT * FROM a", False),
        ("WITH a AS (DELETE FROM t RETURNING *) SELECT * FROM a", True),
        ("SELECT 1; UPDATE t SET a = 1", True),
        ("CALL pay()", True),
        ("SET LOCAL lock_timeout = '2s'; SELECT 1;", False),
        ("SELECT string_agg(a, '; DELETE') AS \"into\" FROM t -- ; no", False),
        ("SET LOCAL lock_timeout = '2s'; UPDATE t SET a = 1", True),
        ("SELECT pg_advisory_xact_lock(1); CALL pay()", True),
        ("SELECT 1; TRUNCATE t", True),
        ("SELECT * INTO copy FROM t", True),
        ("WITH a AS (SELECT 1) REPLACE INTO t SELECT * FROM a", True),
        ("EXPLAIN ANALYZE CREATE TABLE c AS SELECT 1", True),
        ("SET STATEMENT max_statement_time = 1 FOR UPDATE t SET a = 1", True),
        ("/*!50000 UPDATE t SET a = */ (SELECT 1)", True),
        ("SELECT 'it\\'s'; DELETE FROM t WHERE a = 'b'", True),
        ("SELECT $$it's$$; DELETE FROM t WHERE a = 'b'", True),
    ],
)
def test_statements_are_classified(statement, writes):
    assert may_write(statement) == writes


@pytest.mark.parametrize("form", ["session", "scoped", "function"])
def test_captured_session_can_be_declared(engine, cache, form):
    with Session(engine) as session:
        forms = {
            "session": session,
            "scoped": scoped_session(lambda: session),
            "function": lambda user: session,
        }
        credit = cache.cached("c:{user}", session=forms[form])(
            lambda user: session.get(User, user).credit
        )
        WRITES["statement"](session)
        assert (credit(1), cache.peek("c:1")) == (1, None)


@pytest.mark.parametrize("commits", [True, False])
def test_revision_is_sent_only_after_a_confirmed_commit(engine, cache, monkeypatch, commits):
    cache.set("k", 1)
    if not commits:
        monkeypatch.setattr(engine.dialect, "do_commit", lambda connection: 1 / 0)
    with suppress(ZeroDivisionError), Session(engine) as session, session.begin():
        WRITES["statement"](session)
        with session.begin_nested():
            invalidate_on_commit(session, cache, "k", revision=7)
        invalidate_on_commit(session, cache, "k", revision=6)
        with suppress(Refused), session.begin_nested():
            invalidate_on_commit(session, cache, "k", revision=8)
            invalidate_on_commit(session, cache, "k", revision=-1)
    assert (cache.peek("k"), cache.explain("k").revision_floor) == (None, 7 if commits else None)


async def test_more_requests_than_connections_use_their_own_sessions(engine, server_url, namespace):
    pooled = create_async_engine(
        async_url(str(engine.url)), poolclass=AsyncAdaptedQueuePool, pool_size=2, max_overflow=0
    )
    scoped = async_scoped_session(lambda: AsyncSession(pooled), asyncio.current_task)
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("users", beta=0)

        @cache.cached("total")
        async def total(session) -> int:
            return await session.scalar(text("SELECT sum(credit) FROM users"))

        async def request():
            async with scoped():
                await scoped.get(User, 2)
                return await total(scoped)

        assert await asyncio.gather(*(request() for _ in range(10))) == [49] * 10
    assert (cache.stats()["loads"], pooled.pool.checkedout()) == (1, 0)
    await pooled.dispose()


async def test_waiter_does_not_keep_the_last_connection_from_the_loader(
    engine, server_url, namespace
):
    pooled = create_async_engine(
        async_url(str(engine.url)), poolclass=AsyncAdaptedQueuePool, pool_size=1, max_overflow=0
    )
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("users")

        @cache.cached("credit")
        async def credit(session) -> int:
            return (await session.get(User, 1)).credit

        async with AsyncSession(pooled) as anonymous:
            async with AsyncSession(pooled) as signed_in:
                await signed_in.get(User, 2)
                loading = asyncio.create_task(credit(anonymous))
                await until(lambda: cache.stats()["loads"])
                assert await credit(signed_in) == 49
            assert await loading == (await cache.peek("credit")).value == 49
    await pooled.dispose()


@pytest.mark.parametrize("blocks", [True, False])
def test_page_is_not_built_again_from_a_part_of_the_same_commit(
    engine, client, monkeypatch, blocks
):
    pages, parts = client.cache("pages"), client.cache("parts")
    parts.set("part", "old")
    send = parts._remove

    def page():
        return pages.get("page", lambda: parts.get("part", lambda: "new"))

    monkeypatch.setattr(parts, "_remove", lambda *args: (page(), send(*args))[1])
    if not blocks:
        monkeypatch.setattr(Invalidation, "block", Invalidation.unblock)
    with Session(engine) as session, session.begin():
        invalidate_on_commit(session, pages, "page")
        invalidate_on_commit(session, parts, "part")
    assert (page(), pages.peek("page").value) == (("new",) * 2 if blocks else ("old",) * 2)


CREDIT = select(User.credit).where(User.id == 1)


@pytest.mark.parametrize("engine", ["sqlite", "postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("mode", ["transaction", "autocommit", "control"])
def test_undeclared_session_caches_no_uncommitted_write(engine, cache, caplog, monkeypatch, mode):
    if mode == "control":
        monkeypatch.setattr(tracking.LoadObserver, "saw_uncommitted", lambda self: False)
    if mode == "autocommit":
        engine = engine.execution_options(isolation_level="AUTOCOMMIT")
    with Session(engine) as session:
        session.execute(update(User).values(credit=7))
        assert cache.get("outer", lambda: cache.get("inner", lambda: session.scalar(CREDIT))) == 7
        assert cache.get_many(["bulk"], lambda keys: {"bulk": session.scalar(CREDIT)}) == {
            "bulk": 7
        }
        absent = cache.entry("absent", lambda: session.scalar(CREDIT.where(User.credit == 49)))
        assert cache.entry("no query", lambda: 1).published
    is_stored = mode != "transaction"
    assert {absent.published, *(bool(cache.peek(key)) for key in ("outer", "inner", "bulk"))} == {
        is_stored
    }
    assert caplog.text.count("session=") == (not is_stored)


def test_undeclared_session_caches_no_unflushed_change(engine, cache):
    with Session(engine, autoflush=False) as session:
        session.get(User, 1).credit = 7
        entry = cache.entry("k", lambda: session.scalar(select(User).filter_by(id=1)).credit)
    assert (entry.value, entry.reason) == (7, "uncommitted")


def test_own_and_read_only_sessions_are_cached_silently(engine, cache, caplog):
    def write_and_commit():
        with Session(engine) as own, own.begin():
            own.execute(update(User).values(credit=7))
            return own.scalar(CREDIT)

    assert cache.entry("own", write_and_commit).published
    with Session(engine) as session:
        assert cache.entry("reader", lambda: session.scalar(CREDIT)).published
    assert not caplog.messages


@pytest.mark.parametrize("engine", ["sqlite", "postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("autocommit", [False, True])
async def test_waiter_gets_no_uncommitted_write_of_an_undeclared_session(
    engine, server_url, namespace, autocommit
):
    options = {"isolation_level": "AUTOCOMMIT"} if autocommit else {}
    source = create_async_engine(async_url(engine.url.render_as_string(False)), **options)
    async with (
        AsyncClient.from_url(server_url, namespace=namespace) as client,
        AsyncSession(source) as session,
    ):
        cache = client.cache("users")
        waiters = []

        async def load():
            another_request = cache.get("k", lambda: "its own")
            waiters.append(asyncio.create_task(another_request, context=Context()))
            await until(lambda: cache._flights.find("k").callers == 2)
            return await session.scalar(CREDIT)

        await session.execute(update(User).values(credit=7))
        assert await cache.get("k", load) == 7
        assert await waiters[0] == (7 if autocommit else "its own")
    await source.dispose()


@pytest.mark.parametrize("declared", [False, True])
async def test_load_that_keeps_a_connection_is_reported_once(
    engine, server_url, namespace, caplog, declared
):
    source = create_async_engine(async_url(str(engine.url)))
    scoped = async_scoped_session(lambda: AsyncSession(source), asyncio.current_task)

    async def load():
        return await scoped.scalar(CREDIT)

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        for key in range(2):
            assert (
                await client.cache("users").get(key, load, session=scoped if declared else None)
                == 49
            )
    for session in scoped.registry.registry.values():
        await session.close()
    await source.dispose()
    assert caplog.text.count("left a database connection") == (not declared)


@pytest.mark.parametrize("leak", ["", "own session", "own context", "ended request"])
def test_flask_session_is_reported_only_if_no_teardown_closes_it(engine, cache, caplog, leak):
    app = pytest.importorskip("flask").Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = pytest.importorskip("flask_sqlalchemy").SQLAlchemy(app)
    sessions = []

    def load():
        if leak == "own context":
            app.app_context().push()
        sessions.append(db.session.session_factory() if leak == "own session" else db.session())
        return sessions[0].scalar(CREDIT)

    with app.test_request_context():
        source = db.engine
        request = copy_context()
        if leak != "ended request":
            request.run(cache.get, "k", load)
    assert request.run(cache.get, "k", load) == 49  # A background refresh has such a context.
    leaked = source.pool.checkedout()
    sessions[0].close()
    source.dispose()
    assert caplog.text.count("left a database connection") == leaked == bool(leak)


def test_flask_scope_that_needs_a_request_does_not_fail_a_load(engine, cache):
    flask = pytest.importorskip("flask")
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    options = {"scopefunc": lambda: flask.request.path}
    pytest.importorskip("flask_sqlalchemy").SQLAlchemy(app, session_options=options)
    sessions = []

    def load():
        sessions.append(Session(engine))
        return sessions[0].scalar(CREDIT)

    script = copy_context()
    script.run(app.app_context().push)
    assert script.run(cache.get, "k", load) == 49
    sessions[0].close()


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
@pytest.mark.parametrize("mode", ["conditional_savepoint", "create_savepoint"])
def test_suite_in_one_transaction_caches_what_its_sessions_commit(engine, cache, caplog, mode):
    def load():
        with Session(connection, join_transaction_mode=mode) as own:
            return own.scalar(CREDIT)

    with engine.connect() as connection:
        connection.execute(update(User).values(credit=6))
        assert cache.entry("own", load).published
        with Session(connection, join_transaction_mode=mode) as session:
            session.execute(update(User).values(credit=7))
            session.commit()
            assert cache.entry("committed", lambda: session.scalar(CREDIT)).published
            assert not caplog.messages
            session.execute(update(User).values(credit=8))
            assert not cache.entry("uncommitted", lambda: session.scalar(CREDIT)).published


@pytest.mark.parametrize("engine", ["postgres"], indirect=True)
def test_undeclared_session_is_cached_unless_a_statement_changes_rows(engine, cache):
    reads = [
        "SET LOCAL statement_timeout = 0",
        "SAVEPOINT before",
        "SELECT * FROM users FOR UPDATE",
        "WITH locked AS (SELECT * FROM users FOR NO KEY UPDATE) SELECT * FROM locked",
        "LOCK TABLE users IN SHARE MODE",
        "DECLARE page CURSOR FOR SELECT * FROM users; FETCH 1 FROM page",
        "CREATE TEMP TABLE report ON COMMIT DROP AS SELECT * FROM users",
    ]
    writes = [
        "WITH gone AS (DELETE FROM users RETURNING id) SELECT * FROM gone",
        "/* app */ update users set credit = 1",
        "TRUNCATE users",
    ]
    stored = []
    with Session(engine) as session:
        for statement in reads + writes:
            session.execute(text(statement))
            if cache.entry(statement, lambda: session.scalar(CREDIT)).published:
                stored.append(statement)
            session.rollback()
    assert stored == reads


@pytest.mark.parametrize("use", ["merge", "add", "id"])
def test_cached_row_in_a_session_has_its_own_warning(engine, cache, credit, caplog, use):
    @cache.cached("user:{user}")
    def get_user(session: Session, user: int) -> User:
        return session.get(User, user)

    for _ in range(3):
        with Session(engine) as session:
            user = get_user(session, 1)
            session.close()
            if use == "merge":
                user = session.merge(user, load=False)
            elif use == "add":
                session.add(user)
            assert credit(session, user.id) == 49
    is_attached = use != "id"
    assert (cache.peek("credit:1") is None) == is_attached
    assert caplog.text.count("merge(row, load=False) or add(row)") == is_attached
    assert "remember" not in caplog.text
