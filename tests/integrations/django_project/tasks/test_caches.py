"""The connections that jobs open through Django's own cache backends."""

import asyncio
import contextvars
import functools

import pytest
from django.core.cache import cache, caches
from django.core.cache.backends.memcached import BaseMemcachedCache
from django.core.cache.backends.redis import RedisCache

from fencepost.jobs.worker import django_caches
from fencepost.jobs.worker.django_caches import DjangoCaches

REDIS = "django.core.cache.backends.redis.RedisCache"
both_kinds = pytest.mark.parametrize("is_async", [False, True])


class Memcached(BaseMemcachedCache):
    def __init__(self, location, params):
        self.events = params["EVENTS"]

    def close(self):
        self.events.append("closed")


def run_jobs(client, function, is_async=False):
    async def coroutine():
        await asyncio.sleep(0)
        return function()

    queue = client.jobs("q")
    task = queue.job(name="job", retries=0)(coroutine if is_async else function)
    handles = [task.send() for _ in range(3)]
    queue.worker(concurrency=1).run(burst=True)
    return handles


@both_kinds
@pytest.mark.parametrize("protected", [True, False])
def test_jobs_of_a_thread_share_a_connection(
    configure, client, server_url, monkeypatch, is_async, protected
):
    unused = {"missing": {"BACKEND": "missing.Cache"}, "invalid": {"BACKEND": REDIS, "OPTIONS": 1}}
    configure(CACHES={**unused, "default": {"BACKEND": REDIS, "LOCATION": server_url}})
    if not protected:
        monkeypatch.setattr(django_caches, "_REDIS", "")
    pools = []

    def connection_id():
        redis = cache._cache.get_client()
        pools.append(redis.connection_pool)
        return redis.client_id()

    ids = {handle.result() for handle in run_jobs(client, connection_id, is_async)}
    for pool in pools:
        pool.disconnect()
    assert len(ids) == (1 if protected else 3)


def test_overridden_settings_replace_the_backend(configure, client, server_url):
    def use_version(version):
        configure(
            CACHES={"default": {"BACKEND": REDIS, "LOCATION": server_url, "VERSION": version}}
        )

    def next_version():
        version = cache.version
        use_version(version + 1)
        return version

    use_version(1)
    assert [handle.result() for handle in run_jobs(client, next_version)] == [1, 2, 3]


@pytest.mark.parametrize("setting", ["LOCATION", "OPTIONS"])
def test_password_that_is_changed_in_place_reaches_the_next_job(configure, client, setting):
    options = {}
    config = {"BACKEND": REDIS, "LOCATION": "redis://localhost", "OPTIONS": options}
    configure(CACHES={"default": config})
    passwords = iter("abc")

    def rotate_password():
        pool = cache._cache.get_client().connection_pool
        if setting == "OPTIONS":
            options["password"] = next(passwords)
        else:
            config["LOCATION"] = f"redis://:{next(passwords)}@localhost"
        return pool.connection_kwargs.get("password")

    assert [handle.result() for handle in run_jobs(client, rotate_password)] == [None, "a", "b"]


@both_kinds
@pytest.mark.parametrize("backend", [REDIS, f"{__name__}.Subclass"], ids=["plain", "subclass"])
def test_job_follows_a_list_of_servers_that_is_changed_in_place(
    configure, client, backend, is_async
):
    servers = ["redis://localhost"]
    configure(CACHES={"default": {"BACKEND": backend, "LOCATION": servers}})
    databases = iter([1, 1, 2])
    pools = []

    def select_database():
        servers[0] = f"redis://localhost/{next(databases)}"
        pools.append(cache._cache.get_client().connection_pool)

    run_jobs(client, select_database, is_async)
    assert [pool.connection_kwargs["db"] for pool in pools] == [1, 1, 2]
    assert pools[0] is pools[1]


def test_job_can_drop_a_replica_after_its_first_call(configure, client):
    configure(
        CACHES={
            "default": {"BACKEND": REDIS, "LOCATION": "redis://localhost/1,redis://localhost/2"}
        }
    )

    def database():
        return cache._cache.get_client().connection_pool.connection_kwargs["db"]

    def drop_replica():
        before = database()
        del cache._servers[1:]
        return [before, database()]

    assert [handle.result() for handle in run_jobs(client, drop_replica)] == [[2, 1]] * 3


def test_job_can_replace_its_backend_after_it_edits_the_settings(configure, client):
    config = {"BACKEND": REDIS, "LOCATION": "redis://localhost"}
    configure(CACHES={"default": config})
    databases = iter([1, 2, 3])

    def select_database():
        config["LOCATION"] = f"redis://localhost/{next(databases)}"
        caches["default"] = caches.create_connection("default")
        return cache._cache.get_client().connection_pool.connection_kwargs["db"]

    assert [handle.result() for handle in run_jobs(client, select_database)] == [1, 2, 3]


@both_kinds
def test_memcached_is_closed_even_after_a_failure(configure, client, is_async):
    events = []
    configure(CACHES={"default": {"BACKEND": f"{__name__}.Memcached", "EVENTS": events}})

    def fail():
        cache.events.append("used")
        raise KeyError

    run_jobs(client, fail, is_async)
    assert events == ["used", "closed"] * 3


class Subclass(RedisCache):
    pass


class AsyncSubclass(RedisCache):
    async def aget(self, key): ...


@pytest.mark.parametrize(
    ("name", "options", "on_loop", "is_shared"),
    [
        ("Subclass", {}, True, True),
        ("Subclass", {"max_connections": 2}, False, True),
        ("Subclass", {"max_connections": 2}, True, False),
        ("AsyncSubclass", {}, False, False),
    ],
)
def test_jobs_share_no_pool_that_could_fail_them(configure, name, options, on_loop, is_shared):
    configure(CACHES={"default": {"BACKEND": f"{__name__}.{name}", "OPTIONS": options}})
    thread = DjangoCaches()

    def job():
        with thread.for_job(on_loop=on_loop):
            return caches["default"]._cache._pools

    first, second = (contextvars.Context().run(job) for _ in range(2))
    assert (first is second) == is_shared


@pytest.fixture(params=[True, False], ids=["isolated", "control"])
def isolated(request, monkeypatch):
    """The negative control gives all jobs of a thread the same backend."""
    if not request.param:
        backends = django_caches._RedisBackends
        monkeypatch.setattr(backends, "create", functools.cache(backends.create))
    return request.param


@both_kinds
def test_change_to_a_backend_stays_in_its_job(configure, client, is_async, isolated):
    configure(CACHES={"default": {"BACKEND": REDIS}})
    clients = set()

    def extend_prefix():
        clients.add(cache._cache)
        cache.key_prefix += "shop"
        return cache.make_key("k")

    handles = run_jobs(client, extend_prefix, is_async)
    expected = ["shop:1:k"] * 3 if isolated else ["shop:1:k", "shopshop:1:k", "shopshopshop:1:k"]
    assert [handle.result() for handle in handles] == expected
    assert len(clients) == 1


tenant = contextvars.ContextVar("tenant", default=0)


class TenantCache(RedisCache):
    def __init__(self, server, params):
        super().__init__(f"{server}/{tenant.get()}", params)
        self.key_prefix = str(tenant.get())


@both_kinds
def test_subclass_sees_the_tenant_that_its_job_has_set(configure, client, is_async, isolated):
    backend = {"BACKEND": f"{__name__}.TenantCache", "LOCATION": "redis://localhost"}
    configure(CACHES={"default": backend})
    tenants = iter([1, 1, 2])
    pools = []

    def make_key():
        tenant.set(next(tenants))
        pools.append(cache._cache.get_client().connection_pool)
        return cache.make_key("k")

    handles = run_jobs(client, make_key, is_async)
    last = 2 if isolated else 1
    assert [handle.result() for handle in handles] == ["1:1:k", "1:1:k", f"{last}:1:k"]
    assert [pool.connection_kwargs["db"] for pool in pools] == [1, 1, last]
    assert pools[0] is pools[1]


class TenantSerializer:
    def __init__(self):
        self.tenant = tenant.get()


def test_each_job_has_its_own_serializer(configure, client, isolated):
    configure(CACHES={"default": {"BACKEND": REDIS, "OPTIONS": {"serializer": TenantSerializer}}})
    tenants = iter([1, 2, 3])

    def tenant_of_serializer():
        tenant.set(next(tenants))
        return cache._cache._serializer.tenant

    handles = run_jobs(client, tenant_of_serializer)
    assert [handle.result() for handle in handles] == ([1, 2, 3] if isolated else [1, 1, 1])
