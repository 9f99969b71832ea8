"""An invalidation reaches the sessions that may be its caller's, without visiting any session."""

import asyncio
import contextlib
import gc
import weakref
from contextvars import Context

import anyio
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from fencepost._core.runners import runner
from fencepost._transactions import notes as module
from fencepost._transactions import sqlalchemy as adapter
from fencepost._transactions.notes import notes

CHANGE = text("UPDATE prices SET price = 59")
EVERYTHING = (0, 0)


@pytest.fixture
def cache(client):
    return client.cache("prices")


@pytest.fixture
def sessions(sqlite_url, cache):
    engine = create_engine(sqlite_url)
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE prices (price INTEGER)"))
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)
        yield lambda: stack.enter_context(Session(engine))


def invalidate_and_reload(cache, key):
    cache.invalidate(key)
    cache.get(key, lambda: "old")


def test_other_sessions_are_not_examined(cache, sessions, monkeypatch):
    for _ in range(20):
        Context().run(sessions().begin)
    adapter.trim_notes()
    examined = []
    with monkeypatch.context() as patch:
        patch.setattr(adapter.OfSession, "is_open", property(examined.append))
        Context().run(cache.invalidate, "lamp")
        Context().run(cache.set, "lamp", 1)
    assert not examined


@pytest.mark.parametrize("protected", [True, False])
def test_commit_repeats_only_what_was_invalidated_while_its_session_was_passed(
    cache, sessions, monkeypatch, protected
):
    if not protected:
        monkeypatch.setattr(module.Notes, "since", lambda *_: [])
    Context().run(sessions().begin)  # It keeps every note from being deleted.
    session, route = sessions(), Context()
    invalidate_and_reload(cache, "before")
    Context().run(session.begin)
    invalidate_and_reload(cache, "passed")
    route.run(session.execute, CHANGE)
    invalidate_and_reload(cache, "claimed")
    del route
    invalidate_and_reload(cache, "passed again")
    adapter.trim_notes()
    Context().run(session.commit)
    gone = {key for key in ("before", "passed", "claimed", "passed again") if not cache.peek(key)}
    assert gone == ({"passed", "passed again"} if protected else set())


def test_value_that_is_set_after_the_invalidation_stays(cache, sessions):
    session = sessions()
    Context().run(session.execute, CHANGE)
    Context().run(cache.invalidate, "code")
    Context().run(cache.set, "code", "1234")
    Context().run(session.commit)
    assert cache.peek("code").value == "1234"


def test_value_stays_although_its_note_has_been_copied_and_deleted(cache, sessions):
    session, route = sessions(), Context()
    Context().run(session.begin)
    route.run(cache.invalidate, "code")
    route.run(session.execute, CHANGE)
    adapter.trim_notes()
    route.run(cache.set, "code", "1234")
    Context().run(session.commit)
    assert cache.peek("code").value == "1234"


def test_value_stays_although_another_request_has_invalidated_its_tag_too(cache, sessions):
    session, route = sessions(), Context()
    Context().run(session.execute, CHANGE)
    route.run(cache.invalidate_tags, "codes")
    Context().run(cache.invalidate_tags, "codes")
    route.run(cache.set, "code", "1234", tags=["codes"])
    Context().run(session.commit)
    assert cache.peek("code").value == "1234"


def test_commit_in_sql_text_repeats_an_invalidation(cache, sessions):
    with sessions().bind.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        Context().run(connection.exec_driver_sql, "BEGIN")
        Context().run(connection.execute, CHANGE)
        invalidate_and_reload(cache, "lamp")
        Context().run(connection.exec_driver_sql, "COMMIT")
        assert not cache.peek("lamp")


def test_paused_trim_keeps_the_notes_of_a_session_that_began_meanwhile(
    cache, sessions, monkeypatch
):
    session, trim = sessions(), module.Notes.trim

    def paused(self, needs):
        Context().run(session.execute, CHANGE)
        invalidate_and_reload(cache, "lamp")
        trim(self, needs)

    with monkeypatch.context() as patch:
        patch.setattr(module.Notes, "trim", paused)
        adapter.trim_notes()
    Context().run(session.commit)
    assert not cache.peek("lamp")


def test_cache_without_invalidations_leaves_no_notes(client, cache, sessions):
    Context().run(sessions().begin)
    cache.invalidate("lamp")
    before = notes.since(EVERYTHING)
    client.cache("codes").set("code", "1234")
    assert notes.since(EVERYTHING) == before


def test_notes_do_not_keep_their_callers_alive(cache, sessions):
    def request(session):
        with session.begin():
            cache.invalidate("lamp")
            cache.set("lamp", 1)
            return weakref.ref(runner()), weakref.ref(adapter.current(session))

    Context().run(sessions().begin)
    references = Context().run(request, sessions())
    gc.collect()
    assert [each() for each in references] == [None, None]


@pytest.mark.parametrize("has_written", [True, False])
def test_only_a_writer_keeps_any_number_of_notes(cache, sessions, monkeypatch, has_written):
    monkeypatch.setattr(module, "MAX_NOTES_FOR_READERS", 2)
    Context().run(sessions().execute, CHANGE if has_written else text("SELECT 1"))
    cache.invalidate(*range(5))
    adapter.trim_notes()
    assert len(notes.since(EVERYTHING)) == (5 if has_written else 2)


async def test_session_of_a_running_task_keeps_no_notes(cache, sessions):
    sessions().begin()
    await asyncio.to_thread(Context().run, cache.invalidate, *range(300))
    Context().run(cache.invalidate, *range(300))
    assert not notes.since(EVERYTHING)


@pytest.mark.parametrize("committer", ["another request", "same request", "child task"])
async def test_request_is_not_repeated_by_the_commit_of_another(cache, sessions, committer):
    own, other = sessions(), sessions()

    async def write_and_commit():
        await anyio.to_thread.run_sync(other.execute, CHANGE)
        has_written.set()
        await has_invalidated.wait()
        await anyio.to_thread.run_sync(other.commit)

    async def invalidate():
        await has_written.wait()
        await anyio.to_thread.run_sync(own.begin)
        invalidate_and_reload(cache, "lamp")
        has_invalidated.set()

    async def request():
        if committer != "another request":
            await anyio.to_thread.run_sync(int)
        if committer == "same request":
            await asyncio.gather(write_and_commit(), invalidate())
        else:
            child = asyncio.create_task(write_and_commit())
            await invalidate()
            await child

    has_written, has_invalidated = asyncio.Event(), asyncio.Event()
    await asyncio.create_task(request(), context=Context())
    assert (cache.peek("lamp") is not None) == (committer == "another request")
