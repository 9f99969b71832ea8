"""A flusher's task uses Django's ORM in a thread of its own."""

import asyncio
import contextlib
import threading

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import connection, connections

from fencepost._libraries.django import own_thread, undocumented
from fencepost.integrations.django import get_async_client
from fencepost.integrations.django.likes import get_likes
from fencepost.likes import LikeStore
from integrations.django_project.forum.models import Photo
from integrations.django_project.like_site import members
from integrations.django_project.transaction_site import failing_request, on_postgres, titles, write
from support.until import TIMEOUT, until, until_sync

pytestmark = [on_postgres, pytest.mark.usefixtures("database", "auto_flush")]
NEVER = 3600


@pytest.fixture(params=[True, False], ids=["own thread", "control"])
def isolated(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(undocumented, "variables_for_own_thread", lambda *_: {})
    return request.param


async def save_many(batch):
    for entry in batch:
        await sync_to_async(write)(entry.value)


def new_writer(save_many=save_many, **options):
    cache = get_async_client().cache("drafts", shards=1)
    return cache.behind(save_many, gate=None, **{"flush_delay": 0, **options})


async def saved(writer):
    await until(lambda: writer.stats()["saved"])


@pytest.mark.rotate("flusher")
@pytest.mark.parametrize("flusher", ["automatic", "dedicated"])
@pytest.mark.parametrize("plain", [False, True], ids=["async def", "returns an awaitable"])
def test_rollback_of_the_waiting_request_loses_no_value(isolated, flusher, plain):
    writer = new_writer((lambda batch: save_many(batch)) if plain else save_many)

    async def service():
        async with writer.flusher() if flusher == "dedicated" else contextlib.nullcontext():
            await writer.set(1, "value")
            await saved(writer)
            await sync_to_async(write)("the request's own")

    with failing_request():
        async_to_sync(service)()
    assert titles() == ["value"] * isolated


def test_last_flush_of_a_requests_event_loop_survives_its_rollback():
    writer = new_writer(flush_delay=NEVER)
    with failing_request():
        async_to_sync(writer.set)(1, "value")
    assert titles() == ["value"]


def test_rollback_loses_no_like_of_an_async_store(isolated):
    store = get_likes("photos")._store
    photo, [member] = Photo.objects.create(), members(1)

    class Store:
        def __getattr__(self, name):
            if not hasattr(LikeStore, name):
                raise AttributeError(name)
            return getattr(store, name)

        async def commit(self, *args):
            await sync_to_async(write)("like")
            return await asyncio.to_thread(store.commit, *args)

    likes = get_async_client().likes("own", store=Store(), shards=1, flush_delay=0)

    async def service():
        await likes.like(photo.pk, member.pk)
        async with asyncio.timeout(TIMEOUT):
            while (await likes.backlog()).items:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    with failing_request():
        async_to_sync(service)()
    assert set(titles()) == ({"like"} if isolated else set())


def test_next_save_replaces_a_dropped_connection(isolated):
    errors = []

    def drop_once_and_write():
        try:
            if not errors:
                connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
            write("value")
        except Exception as error:
            errors.append(error)
            raise

    writer = new_writer(lambda _: sync_to_async(drop_once_and_write)())

    async def serve():
        async with ThreadSensitiveContext(), writer.flusher(drain=0):
            await writer.set(1, "value")
            await until(lambda: len(errors) > 1 or writer.stats()["saved"])

    asyncio.run(serve())
    assert titles() == ["value"] * isolated


@pytest.mark.parametrize("ending", ["returns", "raises", "is cancelled"])
def test_call_leaves_no_thread_or_connection(ending):
    used = []
    resume = threading.Event()

    def query():
        Photo.objects.count()
        used.extend([threading.current_thread(), connections["default"].connection])
        if ending == "raises":
            raise KeyError
        if ending == "is cancelled":
            assert resume.wait(TIMEOUT)

    async def flush():
        task = asyncio.create_task(own_thread.call(sync_to_async(query)))
        await until(lambda: used)
        if ending == "is cancelled":
            task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() or bool(task.exception()) == (ending == "raises")
        assert used[1].closed == (ending != "is cancelled")

    asyncio.run(flush())
    resume.set()
    until_sync(lambda: not used[0].is_alive())
    assert used[1].closed
