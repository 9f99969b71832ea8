"""The connections that jobs open through Django's own cache backends."""

import asyncio
import contextlib
import contextvars
import functools
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import cache, caches
from django.core.cache.backends.memcached import BaseMemcachedCache
from django.core.cache.backends.redis import RedisCache

from fencepost._libraries.django import undocumented
from fencepost.jobs import Cancel, Snooze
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
        server = cache._cache.get_client()
        pools.append(server.connection_pool)
        return server.client_id()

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


def test_kept_pools_do_not_print_their_password(config):
    config["LOCATION"] = "redis://:secret@localhost"
    thread = DjangoCaches()
    with running_job(thread) as run:
        run(lambda: cache._cache)
    assert "secret" not in repr(thread._shared["default"])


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


@pytest.mark.parametrize("replaces", [False, True])
def test_job_follows_its_own_edit_of_the_settings(configure, client, replaces):
    config = {"BACKEND": REDIS, "LOCATION": "redis://localhost"}
    configure(CACHES={"default": config})
    databases = iter([1, 2, 3])

    def select_database():
        config["LOCATION"] = f"redis://localhost/{next(databases)}"
        if replaces:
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
def isolated(request, configure):
    """The negative control gives all jobs of a thread the same backend."""
    if not request.param:
        create = functools.partial(functools.cache(django_caches._create), caches)
        vars(caches)["create_connection"] = create  # The end of each test resets the handler.
    return request.param


@both_kinds
def test_change_to_a_backend_stays_in_its_job(configure, client, is_async, isolated):
    configure(CACHES={"default": {"BACKEND": REDIS}})
    pool_options = []

    def extend_prefix():
        pool_options.append(cache._cache._pool_options)
        cache.key_prefix += "shop"
        return cache.make_key("k")

    handles = run_jobs(client, extend_prefix, is_async)
    expected = ["shop:1:k"] * 3 if isolated else ["shop:1:k", "shopshop:1:k", "shopshopshop:1:k"]
    assert [handle.result() for handle in handles] == expected
    assert pool_options[0] is pool_options[2]  # The client's constructor ran once.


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


def connect():
    """Use the default cache, and return the connection."""
    cache.get("k")
    return cache._cache.get_client().connection_pool._available_connections[-1]


def is_open(connection):
    return connection._sock is not None


@contextlib.contextmanager
def running_job(thread, on_loop=False):
    """Yield a function that makes calls in a job, which lasts as long as the block."""
    run = contextvars.Context().run
    job = thread.for_job(on_loop=on_loop)
    run(job.__enter__)
    with contextlib.ExitStack() as stack:
        stack.push(functools.partial(run, job.__exit__))
        yield run


@pytest.fixture
def config(configure, server_url):
    config = {"BACKEND": REDIS, "LOCATION": server_url}
    configure(CACHES={"default": config})
    return config


@both_kinds
@pytest.mark.parametrize(
    ("error", "cause", "stays_open"),
    [
        (None, None, True),
        (Snooze(600), None, True),
        (Cancel(), None, True),
        (KeyError, None, False),
        (redis.ReadOnlyError, None, False),
        (Snooze(600), redis.ReadOnlyError, False),
    ],
)
def test_job_after_a_failed_one_connects_again(config, client, is_async, error, cause, stays_open):
    used, were_open = [], []

    def job():
        were_open.append(any(map(is_open, used)))
        used.append(connect())
        if error:
            raise error from cause

    run_jobs(client, job, is_async)
    assert were_open == [False, stays_open, stays_open]


@pytest.mark.parametrize("error", [KeyError, redis.ReadOnlyError])
@pytest.mark.parametrize("pool_class", [None, redis.BlockingConnectionPool])
def test_jobs_that_overlap_a_failed_one_keep_one_pool(config, error, pool_class):
    def get_pool():
        return cache._cache.get_client().connection_pool

    config["OPTIONS"] = {"pool_class": pool_class}
    is_replaced = pool_class is not None and error is redis.ReadOnlyError
    loop = DjangoCaches()
    with running_job(loop, on_loop=True) as slow:
        pool = slow(get_pool)
        with redis.Redis(connection_pool=pool).client() as busy:
            with contextlib.suppress(error), running_job(loop, on_loop=True) as failing:
                assert failing(get_pool) is pool
                raise error
            assert is_open(busy.connection)
        with running_job(loop, on_loop=True) as later:
            assert (later(get_pool) is not pool) == is_replaced


class SitePool(redis.ConnectionPool):
    @classmethod
    def from_url(cls, url, **options):
        return super().from_url(url, **options)


@pytest.mark.parametrize("error", [KeyError, redis.ReadOnlyError])
def test_pool_of_the_site_reconnects_only_after_an_error_of_redis(config, error):
    config["OPTIONS"] = {"pool_class": SitePool}
    thread = DjangoCaches()
    with contextlib.suppress(error), running_job(thread) as run:
        connection = run(connect)
        raise error
    assert is_open(connection) == (error is KeyError)
    connection.disconnect()


@pytest.mark.parametrize("cause", ["settings", "limit", "thread_ends"])
@pytest.mark.parametrize("pool_class", [None, SitePool])
def test_dropped_pool_is_closed_unless_the_site_has_built_it(config, cause, pool_class):
    options = config["OPTIONS"] = {"pool_class": pool_class}
    if cause == "limit":
        options["max_connections"] = 2
    thread = DjangoCaches()
    with running_job(thread, on_loop=True) as run:
        connection = run(connect)
    if cause == "settings":
        options["socket_timeout"] = 60
        with running_job(thread, on_loop=True) as run:
            run(connect)
    elif cause == "thread_ends":
        del thread
    assert is_open(connection) == (pool_class is SitePool)
    connection.disconnect()


@pytest.mark.parametrize("protected", [True, False])
def test_shared_pool_has_no_default_limit(config, monkeypatch, protected):
    if not protected:
        monkeypatch.setattr(undocumented, "lift_default_pool_limit", lambda client: None)
    with running_job(DjangoCaches(), on_loop=True) as run:
        pool = run(lambda: cache._cache.get_client().connection_pool)
    assert pool.max_connections == (2**31 if protected else redis.ConnectionPool().max_connections)


@pytest.mark.parametrize("options", [{}, {"max_connections": 1}])
def test_other_threads_of_a_job_share_only_a_pool_without_a_limit(config, options):
    config["OPTIONS"] = options
    with running_job(DjangoCaches()) as run, ThreadPoolExecutor(1) as thread:
        other = thread.submit(run(contextvars.copy_context).run, connect).result()
        assert (run(connect) is other) == (not options)


@pytest.mark.parametrize("protected", [True, False])
def test_coroutines_of_a_task_share_a_limited_pool(config, client, monkeypatch, protected):
    config["OPTIONS"] = {"max_connections": 2}
    if not protected:
        monkeypatch.setattr(undocumented, "reuse_pools", lambda *_: False)

    async def get_pool():
        return cache._cache.get_client().connection_pool

    async def count_pools():
        return len(set(await asyncio.gather(*(get_pool() for _ in range(5)))))

    def task():
        return async_to_sync(count_pools)()

    assert {handle.result() for handle in run_jobs(client, task)} == {1 if protected else 5}


@pytest.mark.parametrize("on_loop", [True, False])
def test_coroutines_of_a_native_async_job_have_a_limited_pool_each(config, on_loop):
    config["OPTIONS"] = {"max_connections": 1}

    async def get_pool():
        return cache._cache.get_client().connection_pool

    async def count_pools():
        return len(set(await asyncio.gather(*(get_pool() for _ in range(5)))))

    with running_job(DjangoCaches(), on_loop=on_loop) as run:
        assert run(asyncio.run, count_pools()) == (5 if on_loop else 1)


@both_kinds
def test_job_creates_only_the_backends_that_it_uses(configure, client, is_async):
    configure(CACHES={alias: {"BACKEND": REDIS} for alias in ("default", "acme", "removed")})

    def count_backends():
        caches.settings.pop("removed", None)
        caches["acme"].make_key("k")
        return len(caches.all(initialized_only=True))

    assert [handle.result() for handle in run_jobs(client, count_backends, is_async)] == [1] * 3


@both_kinds
def test_jobs_run_if_a_package_replaces_the_handler(client, monkeypatch, is_async):
    with monkeypatch.context() as patch:
        patch.setattr("django.core.cache.caches", object())
        assert [handle.result() for handle in run_jobs(client, lambda: 1, is_async)] == [1] * 3


@pytest.mark.parametrize("inherits", [False, True])
def test_worker_in_an_empty_context_inherits_no_backend(config, client, inherits):
    queue = client.jobs("q")
    used = []

    @queue.job(retries=0)
    async def fail():
        used.append(await sync_to_async(connect)())
        raise redis.ReadOnlyError

    fail.send()
    caches.all()  # As the system checks do.
    context = contextvars.copy_context() if inherits else contextvars.Context()
    context.run(queue.worker().run, burst=True)
    assert is_open(used[0]) == inherits
    used[0].disconnect()
