"""A stale entry whose loader uses its caller's session, although the read has not declared it."""

import contextlib
import threading
from contextvars import Context, ContextVar

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from fencepost import AsyncClient
from fencepost.cache.views.sessions.observers import LoadObserver
from support.servers.databases import async_url
from support.until import until_sync

QUERY = text("SELECT 49")


@pytest.fixture
def engine(sqlite_url):
    engine = create_engine(sqlite_url)
    yield engine
    engine.dispose()


@pytest.fixture
def flask_site(sqlite_url):
    app = pytest.importorskip("flask").Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = sqlite_url
    db = pytest.importorskip("flask_sqlalchemy").SQLAlchemy(app)
    yield app, db
    with app.app_context():
        db.engine.dispose()


def refreshes_in_caller(client, query, request):
    """Fill an entry in one request, and refresh it in another, which has its own cache object."""
    threads = []

    def load():
        query()
        threads.append(threading.current_thread())
        return len(threads)

    def read():
        with request():
            cache = client.cache("prices", stale=600)
            value = cache.get("k", load)
            until_sync(lambda: threads and cache.peek("k").status == "hit")
            cache.invalidate("k", hard=False)
            return value

    values = [Context().run(read) for _ in range(2)]
    in_caller = threads[1] is threading.current_thread()
    assert values == [1, 2 if in_caller else 1]
    return in_caller


@pytest.mark.parametrize("kind", ["open", "commits", "own context", "control"])
def test_refresh_does_not_share_the_session_of_a_flask_request(
    client, flask_site, monkeypatch, kind
):
    app, db = flask_site
    if kind == "control":
        monkeypatch.setattr(LoadObserver, "has_borrowed", lambda _: False)

    def query():
        if kind == "own context":
            with app.app_context():
                db.session.execute(QUERY)
        else:
            db.session.execute(QUERY)
        if kind == "commits":
            db.session.commit()

    in_caller = refreshes_in_caller(client, query, app.test_request_context)
    assert in_caller == (kind in ("open", "commits"))


@pytest.mark.parametrize("kind", ["scoped", "own session", "own connection"])
def test_only_a_loader_that_closes_its_session_runs_in_the_background(client, engine, kind):
    scoped = scoped_session(sessionmaker(engine))

    def query():
        if kind == "scoped":
            scoped.execute(QUERY)
        else:
            with Session(engine) if kind == "own session" else engine.connect() as own:
                own.execute(QUERY)

    @contextlib.contextmanager
    def request():
        yield
        scoped.remove()

    assert refreshes_in_caller(client, query, request) == (kind == "scoped")
    assert engine.pool.checkedout() == 0


@pytest.mark.parametrize("is_borrowed", [True, False])
async def test_async_request_waits_for_a_refresh_that_uses_its_session(
    sqlite_url, server_url, namespace, is_borrowed
):
    engine = create_async_engine(async_url(sqlite_url))
    request = ContextVar("request")
    scoped = async_scoped_session(lambda: AsyncSession(engine), request.get)

    async def load():
        async with AsyncSession(engine) as own:
            await (scoped if is_borrowed else own).execute(QUERY)
        return request.get()

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("prices", stale=600)
        values = []
        for number in (1, 2):
            await cache.invalidate("k", hard=False)
            request.set(number)
            values.append(await cache.get("k", load))
            await scoped.remove()
        assert await cache.get("k", load, stale=0) == 2  # It joins a background refresh.
    assert (values, engine.pool.checkedout()) == ([1, 2 if is_borrowed else 1], 0)
    await engine.dispose()
