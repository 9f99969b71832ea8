"""The async methods make their keys where the tenant is, and use a thread only if they must."""

import asyncio
import functools
import hashlib
import inspect
import logging
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import gevent.local
import pytest
from asgiref.local import Local
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django import db
from django.conf import settings
from django.core.cache import caches
from django.db import connection, connections
from django.utils import translation
from django.utils.encoding import force_bytes
from django.utils.functional import SimpleLazyObject, lazy
from django.utils.module_loading import import_string
from django.utils.text import slugify

from fencepost.integrations.django import FencepostCache
from fencepost.integrations.django.cache import tenants
from fencepost.wire import notices
from integrations.django_project.db.test_sync_middleware import REFUSES
from integrations.django_project.forum.tenancy import state, variable

log = logging.getLogger(__name__)
local = state
critical = Local(thread_critical=True)
per_greenlet = gevent.local.local()  # After monkey-patching, this is what threading.local() gives.
shared = Local()
holder = SimpleNamespace(state=local)
by_thread = {}
lock = threading.Lock()


def select(name):
    connection.schema_name = local.tenant = critical.tenant = per_greenlet.tenant = name
    by_thread[threading.get_ident()] = name


def current():
    return getattr(local, "tenant", "public")


def digest(key):
    return hashlib.sha256(force_bytes(key)).hexdigest()


def by_schema(key, prefix, version):
    return f"{getattr(connection, 'schema_name', 'public')}:{version}:{key}"


def with_own_import(key, prefix, version):
    from django.db import connection as own

    return f"{getattr(own, 'schema_name', 'public')}:{key}"


def with_project_import(key, prefix, version):
    from integrations.django_project.forum import tenancy

    return f"{getattr(tenancy.state, 'tenant', 'public')}:{key}"


def with_imported_variable(key, prefix, version):
    from integrations.django_project.forum.tenancy import variable as own

    return f"{own.get()}:{key}"


def hashed_with_import(key, prefix, version):
    import zlib

    with lock:
        log.debug("hashing")
        return str(zlib.crc32(key.encode()))


def by_schema_and_language(key, prefix, version):
    return by_schema(f"{translation.get_language()}:{key}", prefix, version)


@dataclass(slots=True)
class Keys:
    source: object

    def __call__(self, key, prefix, version):
        return f"{self.tenant}:{digest(key)}"

    @property
    def tenant(self):
        return getattr(self.source, "tenant", "public")


class HasCurrent(type):
    @property
    def name(cls):
        return current()


class Tenant(metaclass=HasCurrent):
    pass


class TenantCache(FencepostCache):
    def make_key(self, key, version=None):
        return super().make_key(f"{current()}:{key}", version)


def logged(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


IN_THREAD = {
    "connection": by_schema,
    "connections": lambda key, *_: f"{getattr(connections['default'], 'schema_name', '')}:{key}",
    "module": lambda key, *_: f"{getattr(db.connection, 'schema_name', '')}:{key}",
    "own import": with_own_import,
    "project import": with_project_import,
    "import_string": lambda key, *_: f"{import_string(__name__ + '.current')()}:{key}",
    "helper": lambda key, *_: f"{current()}:{key}",
    "only a tenant": lambda key, *_: f"{local.tenant}:{key}",
    "only some keys": lambda key, *_: f"{current()}:{key}" if key == "plan" else key,
    "attribute": lambda key, *_: f"{getattr(holder.state, 'tenant', '')}:{key}",
    "default argument": lambda key, *_, own=local: f"{getattr(own, 'tenant', '')}:{key}",
    "thread id": lambda key, *_: f"{by_thread.get(threading.get_ident())}:{key}",
    "metaclass": lambda key, *_: f"{Tenant.name}:{key}",
    "object": Keys(local),
    "lazy object": Keys(SimpleLazyObject(lambda: local)),
    "critical Local": Keys(critical),
    "gevent": Keys(per_greenlet),
    "partial": functools.partial(Keys.__call__, Keys(local)),
    "decorated": logged(by_schema),
    "with language": by_schema_and_language,
}
ON_LOOP = {
    "default": None,
    "hash": lambda key, prefix, version: f"{prefix}:{version}:{digest(key)}",
    "own import": hashed_with_import,
    "project import": with_imported_variable,
    "slug": lambda key, *_: slugify(key),
    "model": lambda key, *_: key.pk if isinstance(key, db.models.Model) else key,
    "memoized": functools.lru_cache(lambda key, *_: digest(key)),
    "setting": lambda key, *_: f"{settings.TIME_ZONE}:{key}",
    "language": lambda key, *_: f"{translation.get_language()}:{key}",
    "context variable": lambda key, *_: f"{variable.get()}:{key}",
    "Local": Keys(shared),
    "object": Keys("constant"),
}


@pytest.fixture(autouse=True)
def forget_tenants(monkeypatch):
    monkeypatch.setattr(notices, "_occurrences", {})
    yield
    vars(local).clear()
    vars(per_greenlet).clear()
    by_thread.clear()


async def visit(tenant, view):
    """Run a view as Django's ASGI handler does, after a middleware has selected the tenant."""

    async def handle():
        async with ThreadSensitiveContext():
            if tenant:
                await sync_to_async(select)(tenant)
            return await view()

    return await asyncio.create_task(handle())


async def plans(cache):
    """Let two tenants fill one key, and return what each got."""
    return [
        await visit(name, lambda name=name: cache.aget_or_set("plan", lambda: name))
        for name in ("acme", "globex")
    ]


@pytest.mark.parametrize("name", IN_THREAD)
async def test_each_tenant_gets_its_own_value(make_cache, name):
    cache = make_cache(KEY_FUNCTION=IN_THREAD[name])
    assert await plans(cache) == ["acme", "globex"]
    assert await visit("acme", sync_to_async(lambda: cache.get("plan"))) == "acme"


@pytest.mark.parametrize(
    "config", [{"BACKEND": f"{__name__}.TenantCache"}, {"KEY_PREFIX": lazy(current, str)()}]
)
async def test_tenant_can_come_from_a_subclass_or_a_lazy_prefix(make_cache, config):
    assert await plans(make_cache(**config)) == ["acme", "globex"]


@pytest.mark.parametrize(("declared", "second"), [(None, "acme"), (True, "globex")])
async def test_option_covers_a_function_whose_code_hides_its_tenant(make_cache, declared, second):
    def hidden(key, prefix, version):
        return f"{globals()['current']()}:{key}"

    cache = make_cache(KEY_FUNCTION=hidden, OPTIONS={"thread_local_keys": declared})
    assert await plans(cache) == ["acme", second]


async def test_control_tenants_share_a_key_that_is_made_on_the_loop(make_cache):
    cache = make_cache(KEY_FUNCTION=by_schema, OPTIONS={"thread_local_keys": False})
    assert await plans(cache) == ["acme", "acme"]


@pytest.mark.parametrize("name", ON_LOOP)
async def test_other_functions_use_no_thread(make_cache, monkeypatch, name):
    monkeypatch.delattr(tenants, "make_keys")
    cache = make_cache(KEY_FUNCTION=ON_LOOP[name])
    await cache.aset("price", 49)
    assert await cache.aget("price") == 49


CALLS = {
    "aadd": ("new", 1),
    "adecr": ("n",),
    "adecr_version": ("n",),
    "adelete": ("n",),
    "adelete_many": (["n"],),
    "adelete_pattern": ("n*",),
    "aget": ("n",),
    "aget_many": (["n"],),
    "aget_or_set": ("new", lambda: 1),
    "ahas_key": ("n",),
    "aincr": ("n",),
    "aincr_version": ("n",),
    "aset": ("n", 2),
    "aset_many": ({"n": 2},),
    "atouch": ("n",),
    "attl": ("n",),
}


async def test_every_async_method_does_what_its_sync_form_does(make_cache):
    cache = make_cache(KEY_FUNCTION=by_schema, TIMEOUT=None)
    methods = inspect.getmembers(FencepostCache, inspect.iscoroutinefunction)
    assert {name for name, _ in methods if name[0] == "a"} == {*CALLS, "aclear", "aclose"}

    async def outcome(call):
        await cache.aclear()
        await visit("acme", sync_to_async(lambda: cache.set("n", 5)))
        result = await visit("acme", call)
        stored = sorted(cache._stored_keys(f"{cache._prefix}*"))
        return result, stored, await visit("acme", sync_to_async(lambda: cache.get("n")))

    for name, args in CALLS.items():
        expected = await outcome(sync_to_async(functools.partial(getattr(cache, name[1:]), *args)))
        assert await outcome(functools.partial(getattr(cache, name), *args)) == expected, name


@pytest.mark.parametrize("name", ["connection", "helper", "only a tenant", "with language"])
@pytest.mark.parametrize("in_request", [False, True])
async def test_tenant_that_only_async_code_has_selected_applies(make_cache, name, in_request):
    cache = make_cache(KEY_FUNCTION=IN_THREAD[name])

    async def fill():
        for tenant in ("acme", "globex"):
            select(tenant)
            await cache.aset("plan", tenant)

    with translation.override("de"):
        await (visit(None, fill) if in_request else fill())
        for tenant in ("acme", "globex"):
            assert await visit(tenant, sync_to_async(lambda: cache.get("plan"))) == tenant


def test_async_view_under_wsgi_has_the_tenant_of_its_thread(make_cache):
    cache = make_cache(KEY_FUNCTION=by_schema_and_language)

    async def for_other_tenant():
        connection.schema_name = "globex"
        await cache.aset("plan", "globex")

    with translation.override("de"):
        select("acme")
        async_to_sync(cache.aset)("plan", "acme")
        async_to_sync(for_other_tenant)()
        for tenant in ("acme", "globex"):
            select(tenant)
            assert cache.get("plan") == tenant


async def test_request_ignores_a_tenant_that_another_has_left_on_the_loop(make_cache, caplog):
    cache = make_cache(KEY_FUNCTION=by_schema)
    connection.schema_name = "globex"  # Each request inherits this connection.
    assert await plans(cache) == ["acme", "globex"]
    assert caplog.text.count("different tenants") == 1


@pytest.mark.parametrize("name", ["connection", "helper"])
async def test_sync_view_can_call_asyncio_run(make_cache, name):
    cache = make_cache(KEY_FUNCTION=IN_THREAD[name])

    def view():
        asyncio.run(asyncio.wait_for(cache.aset("plan", "acme"), 30))
        return caches["default"].get("plan")

    assert await visit("acme", sync_to_async(view)) == "acme"


async def test_task_keeps_its_own_tenant_after_a_response_behind_sync_middleware(make_cache):
    cache = make_cache(KEY_FUNCTION=by_schema)
    sent = asyncio.Event()

    async def later():
        await sent.wait()
        if REFUSES:
            with pytest.raises(RuntimeError, match="thread_local_keys"):
                await cache.aset("plan", "of no tenant")
        connection.schema_name = "acme"
        await cache.aset("plan", "acme")

    async def view():
        return asyncio.create_task(later())

    task = await visit(None, sync_to_async(async_to_sync(view)))
    sent.set()
    await task
    assert await visit("acme", lambda: cache.aget("plan")) == "acme"
