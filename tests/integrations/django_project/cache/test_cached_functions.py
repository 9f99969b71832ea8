"""A cached function keeps Django's languages, time zones and tenants apart."""

import asyncio
import contextlib
import functools
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import pytest
from asgiref.local import Local
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.core.cache import cache as django_cache
from django.test import override_settings
from django.utils import timezone, translation

from fencepost import AsyncClient, Client
from fencepost._libraries.django import tenants, undocumented
from fencepost.cache import decorator
from support.until import until, until_sync

local = threading.local()
variable = ContextVar("tenant", default="public")
loads = []


def current():
    return getattr(local, "tenant", variable.get())


@contextlib.contextmanager
def tenant(name):
    local.tenant = name
    try:
        yield
    finally:
        del local.tenant


def with_tenants(key_function=lambda key, *_: f"{current()}:{key}", **options):
    backend = "django.core.cache.backends.locmem.LocMemCache"
    default = {"BACKEND": backend, "KEY_FUNCTION": key_function, "OPTIONS": options}
    return override_settings(CACHES={"default": default})


@pytest.fixture
def native(server_url, namespace):
    loads.clear()
    with Client.from_url(server_url, namespace=namespace) as client, with_tenants():
        yield client


def page(number: int) -> str:
    loads.append(f"{translation.get_language()} {timezone.get_current_timezone()} {current()}")
    return loads[-1]


STATES = {
    "language": (translation.override, ["de", "fr"]),
    "zone": (timezone.override, ["Asia/Tokyo", "Europe/Paris"]),
    "tenant": (tenant, ["acme", "globex"]),
}
each_state = pytest.mark.parametrize(("select", "names"), STATES.values(), ids=STATES)


def pages(cached, select, names):
    return [select(name)(cached)(1) for name in names]


@each_state
def test_each_visitor_gets_their_own_result_and_one_invalidation_reaches_all(native, select, names):
    cached = native.cache("pages", beta=0).cached()(page)
    found = pages(cached, select, names * 2)
    assert all(name in text for name, text in zip(names * 2, found, strict=True))
    assert len(loads) == 2
    cached.invalidate(1)
    assert pages(cached, select, names) == loads[2:]


@each_state
def test_many_gives_each_visitor_their_own_results(native, select, names):
    cached = native.cache("pages", beta=0).cached()(page)
    found = [select(name)(cached.many)([1, 2]) for name in names * 2]
    assert all(name in text for name, texts in zip(names * 2, found, strict=True) for text in texts)
    assert len(loads) == 4


async def test_async_many_has_the_tenant_of_its_request(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("pages", beta=0)

        @cache.cached()
        async def owner(number: int) -> str:
            return await sync_to_async(current)()

        with with_tenants():
            for name in ("acme", "globex") * 2:
                async with ThreadSensitiveContext():
                    await sync_to_async(setattr)(local, "tenant", name)
                    assert await owner.many([1, 2]) == [name, name]
        assert cache.stats()["loads"] == 4


@each_state
@pytest.mark.parametrize("key", [None, "page", lambda number: "page"])
def test_ignored_argument_keeps_visitors_apart(native, select, names, key):
    cached = native.cache("pages", beta=0).cached(key, ignore=["number"])(page)
    found = [select(name)(cached)(number) for number, name in enumerate(names * 2)]
    assert all(name in text for name, text in zip(names * 2, found, strict=True))
    assert len(loads) == 2


@each_state
def test_repeated_call_with_keywords_keeps_visitors_apart(native, select, names):
    cached = native.cache("pages", beta=0).cached()(page)
    found = [select(name)(cached)(number=1) for name in names * 2]
    assert all(name in text for name, text in zip(names * 2, found, strict=True))


@each_state
@pytest.mark.parametrize("is_complete", [True, False], ids=["complete key", "without the digest"])
def test_visitors_share_one_result(native, monkeypatch, select, names, is_complete):
    if not is_complete:
        monkeypatch.setattr(decorator, "audience", lambda _: None)
    cached = native.cache("pages", beta=0).cached(complete_key=is_complete)(page)
    assert pages(cached, select, names) == loads * 2


@pytest.mark.parametrize(
    ("default", "languages", "count"),
    [("en-us", [None, "en", "en-us"], 1), ("de", ["de", None], 2)],
)
def test_command_warms_the_default_language_and_zone(native, default, languages, count):
    cached = native.cache("pages", beta=0).cached()(page)
    with override_settings(LANGUAGE_CODE=default), translation.override(default):
        cached(1)
        with timezone.override(timezone.get_default_timezone_name()):
            pages(cached, translation.override, languages)
    assert len(loads) == count


@pytest.mark.parametrize("local", [Local(), Local(thread_critical=True), threading.local()])
def test_active_value_is_read_as_django_reads_it(local):
    module = types.ModuleType("active")
    module._active = local
    read = functools.partial(undocumented.active_in, module)
    assert read() is None
    local.value = "de"
    with ThreadPoolExecutor(1) as thread:
        in_thread = thread.submit(
            copy_context().run, lambda: (read(), getattr(local, "value", None))
        )
    assert read() == "de"
    assert len({*in_thread.result()}) == 1


def test_key_function_may_call_a_cached_function(native):
    cached = native.cache("pages").cached()(page)
    with with_tenants(lambda key, *_: cached(0) and key):
        assert cached(1) == cached(1)
    assert len(loads) == 2


@pytest.mark.parametrize("write", ["set", "set_many", "write_through", "get", "behind"])
def test_written_value_serves_only_its_tenant_in_every_language(native, write):
    cache = native.cache("pages", beta=0, shards=int(write == "behind"))
    cached = cache.cached("page:{number}")(page)
    writes = {
        "set": lambda key: cache.set(key, "written"),
        "set_many": lambda key: cache.set_many({key: "written"}),
        "write_through": lambda key: cache.write_through(key, "written", lambda _: None),
        "get": lambda key: cache.get(key, lambda: "written"),
        "behind": lambda key: cache.behind(len, gate=None, auto_flush=False).set(key, "written"),
    }
    with tenant("acme"):
        writes[write](cached.key(1))
    with translation.override("de"):
        assert pages(cached, tenant, ["globex", "acme"]) == [*loads, "written"]


@pytest.mark.parametrize("key", [lambda number: f"page:{number}", "{number}"])
def test_unsaved_value_serves_only_its_tenant_without_a_known_function(native, key):
    cache = native.cache("pages", beta=0, shards=1)
    cached = cache.cached(key)(page)
    with tenant("acme"):
        cache.behind(len, gate=None, auto_flush=False).set(
            key(1) if callable(key) else 1, "written"
        )
    assert pages(cached, tenant, ["globex", "acme"]) == [*loads, "written"]


def test_background_load_in_another_tenant_is_discarded_and_callers_refresh(native, caplog):
    cache = native.cache("pages", ttl=600, stale=600)
    cached = cache.cached()(page)
    with tenant("acme"):
        first = cached(1)
        cache.invalidate(cached.key(1), hard=False)
        assert cached(1) == first
        until_sync(lambda: cached.entry(1).status == "loaded")
    assert loads == [first] * 2
    assert "callers now wait for each refresh" in caplog.text


def test_function_that_activates_a_language_is_still_refreshed(native):
    cache = native.cache("pages", ttl=600, stale=600)

    @cache.cached()
    def count(language: str) -> int:
        translation.activate(language)
        return page(1) and len(loads)

    call = translation.override("en")(count)
    assert call("de") == 1
    cache.invalidate(count.key("de"), hard=False)
    until_sync(lambda: call("de") > 1)


def test_service_may_hold_the_cache_of_django(native):
    class Service:
        def __init__(self):
            self.cache = django_cache

        @native.cache("pages", beta=0).cached("page:{number}")
        def get(self, number: int) -> str:
            return page(number)

    assert [Service().get(1), Service().get(1)] == loads * 2


@pytest.mark.anyio
async def test_cancelled_request_leaves_the_waiters_their_own_tenants_result(server_url, namespace):
    started, may_end = asyncio.Event(), asyncio.Event()
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("pages")

        @cache.cached()
        async def name() -> str:
            started.set()
            await may_end.wait()
            return await sync_to_async(current)()

        async def request():
            async with ThreadSensitiveContext():
                await sync_to_async(setattr)(local, "tenant", "acme")
                return await name()

        with with_tenants():
            first = asyncio.create_task(request())
            await started.wait()
            others = [asyncio.create_task(request()) for _ in range(3)]
            await until(lambda: cache.stats()["misses"] == 4)
            first.cancel()
            await asyncio.wait([first])
            may_end.set()
            assert await asyncio.gather(*others) == ["acme"] * 3


@pytest.mark.anyio
async def test_thread_local_keys_may_stand_beside_the_options():
    default = {"KEY_FUNCTION": lambda *_: threading.get_ident(), "thread_local_keys": False}
    with override_settings(CACHES={"default": default}):
        assert await tenants.of_task() == str(threading.get_ident())


@pytest.mark.anyio
@pytest.mark.parametrize("in_thread", [True, False])
async def test_async_call_and_write_find_their_tenant(server_url, namespace, in_thread):
    async def request(name, action):
        async with ThreadSensitiveContext():
            if in_thread:
                await sync_to_async(setattr)(local, "tenant", name)
            with variable.set("public" if in_thread else name):
                return await action()

    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("pages", beta=0)

        @cache.cached()
        async def name() -> str:
            return await sync_to_async(current)()

        with with_tenants(thread_local_keys=in_thread):
            assert [await request(each, name) for each in "abab"] == [*"abab"]
            await request("a", lambda: cache.set(name.key(), "written"))
            assert [await request(each, name) for each in "ba"] == ["b", "written"]


@pytest.mark.anyio
async def test_ttl_of_a_write_starts_after_its_wait_for_the_tenant(server_url, namespace):
    def slow_key(key, *_):
        time.sleep(0.2)
        found.append(time.time())
        return key

    found = []
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        cache = client.cache("pages", ttl=60, jitter=0)

        @cache.cached()
        async def name() -> str:
            return "loaded"

        with with_tenants(slow_key):
            await cache.set(name.key(), "written")
        entry = await cache.peek(name.key())
        assert entry.fresh_until - 60 > found[-1] - 0.1
