"""A loader or a save in another thread has its caller's language, time zone and URLs."""

import asyncio
import contextlib
import threading
from contextvars import copy_context

import pytest
from asgiref.local import Local
from django import urls
from django.utils import timezone, translation

from fencepost import AsyncClient
from fencepost._libraries.django import request_state
from support.until import until_sync

GERMAN = ["Montag", "Europe/Berlin", "/shop/", "shop.urls"]
DEFAULT = ["Monday", "America/Chicago", "/", None]
library = Local()


def state(*_):
    zone = timezone.get_current_timezone_name()
    return [translation.gettext("Monday"), zone, urls.get_script_prefix(), urls.get_urlconf()]


def seen_by_a_plain_thread():
    return asyncio.run(asyncio.to_thread(state))


@contextlib.contextmanager
def german_request():
    urls.set_script_prefix("/shop/")
    urls.set_urlconf("shop.urls")
    try:
        with translation.override("de"), timezone.override("Europe/Berlin"):
            yield
    finally:
        urls.clear_script_prefix()
        urls.set_urlconf(None)


def background_refresh(client, function):
    cache = client.cache("menus", stale=600)
    cache.get("k", lambda: "old")
    cache.invalidate("k", hard=False)
    cache.get("k", function)
    until_sync(lambda: cache.peek("k").value != "old")
    return cache.peek("k").value


def bulk_refresh(client, function):
    cache = client.cache("menus", stale=600)
    cache.get("k", lambda: "old")
    cache.invalidate("k", hard=False)
    cache.get_many("k", lambda _: {"k": function()})
    until_sync(lambda: cache.peek("k").value != "old")
    return cache.peek("k").value


ASYNC_CALLS = {
    "get": lambda cache, function: cache.get("k", function),
    "write_through": lambda cache, function: cache.write_through("k", 1, function),
    "write_around": lambda cache, function: cache.write_around("k", function),
}


@pytest.fixture
def run_async(server_url, namespace):
    async def run(work):
        async with AsyncClient.from_url(server_url, namespace=namespace) as client:
            return await work(client.cache("menus", max_loads=1))

    return lambda work: asyncio.run(run(work))


@pytest.mark.parametrize("refresh", [background_refresh, bulk_refresh])
def test_background_refresh(client, refresh):
    with german_request():
        assert refresh(client, state) == GERMAN


@pytest.mark.parametrize("call", ASYNC_CALLS)
def test_plain_function_of_an_async_cache(run_async, call):
    with german_request():
        result = run_async(lambda cache: ASYNC_CALLS[call](cache, state))
    assert getattr(result, "saved", result) == GERMAN


def test_control_has_only_what_a_copy_of_the_context_shows(client, monkeypatch):
    monkeypatch.setattr(request_state, "_setters", list)
    with german_request():
        assert background_refresh(client, state) == seen_by_a_plain_thread()


def test_other_locals_are_not_carried(client):
    def read():
        return getattr(library, "value", "hidden")

    def work():
        library.value = "visible"
        assert background_refresh(client, read) == asyncio.run(asyncio.to_thread(read))

    copy_context().run(work)


def test_deactivated_translations_stay_so(client):
    with translation.override(None):
        assert background_refresh(client, lambda: [translation.get_language()]) == [None]


def test_state_reaches_neither_the_caller_nor_the_next_load(run_async):
    async def work(cache):
        with german_request():
            await cache.get(1, lambda: translation.activate("fr"))
            assert state() == GERMAN
        return await cache.get(2, state)

    assert run_async(work) == DEFAULT


def test_refresh_keeps_the_state_after_its_request_has_ended(client):
    has_ended = threading.Event()
    cache = client.cache("menus", stale=600)
    cache.get("k", lambda: "old")
    cache.invalidate("k", hard=False)
    with german_request():
        cache.get("k", lambda: has_ended.wait() and state())
    has_ended.set()
    until_sync(lambda: cache.peek("k").value != "old")
    assert (cache.peek("k").value, state()) == (GERMAN, DEFAULT)


def test_site_without_a_time_zone(client, configure):
    configure(TIME_ZONE=None, USE_TZ=False)
    with translation.override("de"):
        assert background_refresh(client, translation.get_language) == "de"
