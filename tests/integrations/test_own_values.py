"""The repeat of a tag or of ``clear()`` spares what its own request has set since."""

import contextvars
from typing import Annotated

import pytest
from fastapi import BackgroundTasks, Depends, FastAPI
from fastapi.testclient import TestClient
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from fencepost import AsyncClient
from fencepost._core.port import run_sync
from fencepost._core.runners import Runner
from fencepost.cache.arguments import DEFAULT_READ
from fencepost.cache.engine import waiting
from fencepost.cache.protocol import lookup, write
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from support.worlds.cache import refresh_key

WRITE = text("INSERT INTO note VALUES (1)")
REMOVALS = {
    "key": lambda cache: cache.invalidate("new", "old"),
    "tag": lambda cache: cache.invalidate_tags("user:1", "user:2"),
    "clear": lambda cache: cache.clear(),
}
TAGS = ["user:1", "user:2", "logins"]
every_removal = pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)


@pytest.fixture
def session(sqlite_url):
    engine = create_engine(sqlite_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE note (id INTEGER)"))
    with Session(engine) as session:
        yield session
    engine.dispose()


@pytest.fixture
def cache(client):
    return client.cache("logins", ttl=3600)


def elsewhere(work, *args, **options):
    return contextvars.Context().run(work, *args, **options)


def found(cache):
    return [key for key in ("new", "old") if cache.peek(key)]


@every_removal
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_own_value_stays_unless_a_write_is_rolled_back(session, cache, remove, writes, end):
    session.execute(WRITE if writes else text("SELECT 1"))
    remove(cache)
    cache.set_many({"new": 1}, tags=TAGS)
    elsewhere(cache.set, "old", 1, tags=TAGS)
    getattr(session, end)()
    assert found(cache) == ([] if writes and end == "rollback" else ["new"])


@every_removal
@pytest.mark.parametrize("later", REMOVALS.values(), ids=REMOVALS)
def test_later_invalidation_of_another_caller_holds(session, cache, remove, later):
    session.execute(WRITE)
    remove(cache)
    cache.set("new", 1, tags=TAGS)
    elsewhere(later, cache)
    session.commit()
    assert found(cache) == []


def test_invalidation_on_commit_spares_nothing(session, cache):
    session.execute(WRITE)
    cache.invalidate_tags("user:1")
    invalidate_on_commit(session, cache, tags=["user:2"])
    cache.set("new", 1, tags=TAGS)
    session.commit()
    assert found(cache) == []


def statuses(cache):
    return [entry and entry.status for entry in map(cache.peek, ("new", "old"))]


@pytest.mark.parametrize(
    ("calls", "old"),
    [([False], "stale"), ([False, True], None), ([True, False], None)],
    ids=["soft", "soft first", "hard first"],
)
def test_repeat_of_a_soft_invalidation_is_soft_and_spares_too(session, client, calls, old):
    cache = client.cache("logins", ttl=3600, stale=3600)
    session.execute(WRITE)
    for hard in calls:
        cache.invalidate_tags("user:1", hard=hard)
    cache.set("new", 1, tags=TAGS)
    elsewhere(cache.set, "old", 1, tags=TAGS)
    assert cache.get("old", lambda: 2, tags=TAGS) == 2  # The writer gets no visitor's old value.
    session.commit()
    assert statuses(cache) == ["hit", old]


def test_soft_invalidation_on_commit(session, client):
    cache = client.cache("logins", ttl=3600, stale=3600)
    cache.set("old", 1)
    session.execute(WRITE)
    invalidate_on_commit(session, cache, "old", tags=["user:2"], hard=False)
    cache.set("new", 1, tags=TAGS)
    assert elsewhere(statuses, cache) == ["hit", "hit"]
    session.commit()
    assert statuses(cache) == ["stale", "stale"]


def test_many_values_take_no_more_round_trips_than_one(session, client, cache, monkeypatch):
    def round_trips(count):
        session.execute(WRITE)
        cache.invalidate_tags("user:1")
        cache.set_many(dict.fromkeys(range(count), 1), tags=TAGS)
        trips = []
        with monkeypatch.context() as patch:
            for name in ("run", "all"):
                send = getattr(client.port, name)
                patch.setattr(client.port, name, lambda *a, s=send: trips.append(a) or s(*a))
            session.commit()
        assert all(cache.peek(key) for key in range(count))
        return len(trips)

    assert round_trips(1) == round_trips(50) > 0


def test_control_without_the_new_tag_version(session, cache, monkeypatch):
    async def skip(*_):
        pass

    monkeypatch.setattr(write, "retag", skip)
    session.execute(WRITE)
    cache.invalidate_tags("user:1")
    cache.set("new", 1, tags=TAGS)
    session.commit()
    assert found(cache) == []


@pytest.mark.parametrize("route", ["sync", "async", "control"])
@pytest.mark.parametrize("writes", [False, True])
def test_background_task_belongs_to_its_request(
    session, cache, server_url, namespace, route, writes, monkeypatch
):
    own = AsyncClient.from_url(server_url, namespace=namespace)
    app = FastAPI(lifespan=own.lifespan)
    if route == "control":
        monkeypatch.setattr(waiting, "runner", Runner)

    def get_session():
        session.execute(text("SELECT 1"))
        yield session
        elsewhere(cache.get, "old", lambda: 1, tags=TAGS)
        session.commit()

    def change(tasks):
        session.execute(WRITE if writes else text("SELECT 1"))
        tasks.add_task(cache.set, "new", 1, tags=TAGS)

    @app.post("/control")
    @app.post("/sync")
    def edit(_: Annotated[Session, Depends(get_session)], tasks: BackgroundTasks):
        change(tasks)
        cache.invalidate_tags("user:1")

    @app.post("/async")
    async def edit_async(_: Annotated[Session, Depends(get_session)], tasks: BackgroundTasks):
        session.execute(WRITE if writes else text("SELECT 1"))
        logins = own.cache("logins", ttl=3600)
        await logins.invalidate_tags("user:1")
        tasks.add_task(logins.set, "new", 1, tags=TAGS)

    with TestClient(app) as browser:
        assert browser.post(f"/{route}").status_code == 200
    assert ("new" in found(cache)) == (route != "control")


@pytest.mark.parametrize("claims", ["before", "after", "control"])
def test_reader_during_the_repeat_does_not_replace_the_value(
    session, client, cache, monkeypatch, claims
):
    retag, seen = write.retag, []

    async def with_reader(io, ctx, *arguments):
        missed = await lookup.lookup(io, ctx, "new", DEFAULT_READ)
        seen.append(missed)
        if claims != "after":
            await refresh_key(io, ctx, "new", lambda: None, DEFAULT_READ, missed)
        await retag(io, ctx, *arguments)

    monkeypatch.setattr(write, "retag", with_reader)
    if claims == "control":
        monkeypatch.setattr(waiting.Invalidation, "_retagged", lambda _: ())
    session.execute(WRITE)
    cache.invalidate_tags("user:1")
    cache.set("new", 1, tags=TAGS)
    session.commit()
    assert seen[0].state is lookup.GONE
    if claims == "after":
        run_sync(
            refresh_key(client.port, cache._context, "new", lambda: None, DEFAULT_READ, seen[0])
        )
    assert cache.peek("new").value == (None if claims == "control" else 1)
    cache.invalidate("new")
    cache.get("new", lambda: 2)
    assert cache.peek("new").value == 2, "the block has ended"
