"""The private attributes of Django and asgiref that have no public interface.

Check this module when Django is updated. The native client also runs beside Django 3.2 and 4.0, which
list no ``atomic()`` blocks.
"""

# ruff: noqa: SLF001

import asyncio
import contextlib
import copy
import functools
import importlib
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextvars import Context, ContextVar
from itertools import chain
from operator import attrgetter
from threading import get_ident
from typing import Any, Final

from fencepost._libraries.django import loaded

_SAVE_TABLE_PARAMETERS: Final = ("raw", "cls", "force_insert", "force_update", "using")
_MODEL_PARAMETERS: Final = {
    "save": ("force_insert", "force_update", "using", "update_fields"),
    "save_base": ("raw", "force_insert", "force_update", "using", "update_fields"),
    "refresh_from_db": ("using", "fields", "from_queryset"),
}
_remembered_settings: dict[str, Any] = {}


def setting(name: str) -> Any:
    """Return a setting, or None if Django is not configured.

    Django keeps each one that was read in a dict, which ``override_settings`` empties. Reading that
    dict is several times faster than reading the attribute.
    """
    global _remembered_settings
    if (value := _remembered_settings.get(name)) is None and (conf := loaded("django.conf")):
        _remembered_settings, value = vars(conf.settings), getattr(conf.settings, name)
    return value


def active_in(module: Any) -> Any:
    """Return the active translation or time zone of Django's module for those, or else None."""
    local = getattr(module, "_active", None)  # A change of LANGUAGE_CODE replaces it.
    return None if local is None else _reader_of(local)()


@functools.lru_cache(maxsize=8)
def _reader_of(local: Any) -> Callable[[], Any]:
    """Skip the lock and the exceptions of asgiref's ``Local``, if a trial shows that to work."""

    def read() -> Any:
        storage = variable.get(None)
        return storage.data.get("value") if storage and storage.thread_id == get_ident() else None

    with contextlib.suppress(AttributeError):
        variable, trial = local._storage._data, Context()
        trial.run(setattr, local, "value", trial)
        if trial.run(read) is trial:
            return read
    return functools.partial(getattr, local, "value", None)


def in_atomic_block(connection: Any) -> bool:
    """Return whether a connection is in ``atomic()``."""
    return bool(connection.in_atomic_block)


def autocommit_is_off(connection: Any) -> bool:
    """Return whether an open connection has left autocommit. Django's method refuses async callers."""
    return connection.connection is not None and not connection.autocommit


def take_error_flag(connection: Any) -> bool:
    """Return and clear the flag that an error may have broken a connection."""
    flag: bool = connection.errors_occurred
    connection.errors_occurred = False
    return flag


def atomic_blocks(connection: Any) -> Sequence[Any]:
    """Return the open ``atomic()`` blocks, outermost first. Before Django 4.1, there are none."""
    return getattr(connection, "atomic_blocks", ())


def is_test_case(block: Any) -> bool:
    """Return whether a ``TestCase`` has opened an ``atomic()`` block."""
    return bool(block._from_testcase)


def ends_with_atomic_block(connection: Any) -> bool:
    """Return whether an ``atomic()`` block has begun the connection's transaction."""
    return bool(connection.in_atomic_block and connection.commit_on_exit)


def is_call_of_atomic(options: Mapping[str, object]) -> bool:
    """Return whether ``atomic()`` has passed these options to ``set_autocommit``."""
    return bool(options.get("force_begin_transaction_with_broken_autocommit"))


def is_closed(connection: Any) -> bool:
    """Return whether a connection is closed, also if it was closed in ``atomic()``."""
    return connection.connection is None or bool(connection.closed_in_transaction)


def call_first_on_commit(connection: Any, callback: Callable[[], None]) -> None:
    """Add a callback that precedes the others and outlasts savepoints."""
    connection.on_commit(callback)
    _, *entry = connection.run_on_commit.pop()
    connection.run_on_commit.insert(0, (set(), *entry))


def add_execute_wrapper(connection: Any, wrapper: Callable[..., Any]) -> Callable[[], None]:
    """Wrap a connection's queries until the result is called."""
    connection.execute_wrappers.insert(0, wrapper)  # Django removes wrappers from the end.
    return functools.partial(connection.execute_wrappers.remove, wrapper)


def thread_sensitive_context(asgiref_sync: Any) -> Any:
    """Return the object that gives the current ASGI request its own thread, or else None."""
    return asgiref_sync and asgiref_sync.SyncToAsync.thread_sensitive_context.get(None)


def variables_for_own_thread(asgiref_sync: Any, key: object) -> Mapping[ContextVar[Any], Any]:
    """Return the values that send ``sync_to_async`` to the thread of ``key``.

    ``key`` is a ``ThreadSensitiveContext``. Entering it would have no effect inside another one, or
    in a context that ``async_to_sync`` has passed on.
    """
    values = Context()  # asgiref 3.8 changes a Local in place, which would reach the caller.
    values.run(asgiref_sync.SyncToAsync.thread_sensitive_context.set, key)
    values.run(setattr, asgiref_sync.AsyncToSync.executors, "current", None)
    return values


def take_executor(asgiref_sync: Any, key: object) -> Executor | None:
    """Remove and return the executor that a ``ThreadSensitiveContext`` has used, or else None."""
    executor: Executor | None = asgiref_sync.SyncToAsync.context_to_thread_executor.pop(key, None)
    return executor


def calling_task(asgiref_sync: Any) -> Any:
    """Return the task whose ``sync_to_async`` call this thread is running, or else None."""
    return getattr(asgiref_sync.SyncToAsync.threadlocal, "current_task", None)


def is_in_sync_to_async() -> bool:
    """Return whether this thread runs a ``sync_to_async`` call, which blocks the next."""
    # A search by name would deadlock after a rename, where this raises.
    handler = inspect.unwrap(importlib.import_module("asgiref.sync").SyncToAsync.thread_handler)
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code is handler.__code__:
            return bool(frame.f_locals["self"]._thread_sensitive)
    return False


def call_outside_loop[T](function: Callable[[], T]) -> T:
    """Call a function with the connections of this thread's sync code."""
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(None)
    try:
        return function()
    finally:
        asyncio._set_running_loop(loop)


def is_from_thread_executor(error: BaseException) -> bool:
    """Return whether the executor of ``async_to_sync`` has itself raised an error."""
    frames = traceback.walk_tb(error.__traceback__)
    modules = [frame.f_globals.get("__name__") for frame, _ in frames]
    return isinstance(error, RuntimeError) and modules[-1:] == ["asgiref.current_thread_executor"]


def cache_backend_exists(caches: Any, alias: str) -> bool:
    """Return whether the current context has created a cache backend."""
    return hasattr(caches._connections, alias)


def wrap_cache_client_class(backend: Any, wrapper: Callable[..., object]) -> None:
    """Make a ``RedisCache`` get its client from ``wrapper(class, ...)``, or else create its own."""
    if client_class := getattr(backend, "_class", None):
        backend._class = functools.partial(wrapper, client_class)


def copy_cache_client(client: Any, servers: object) -> object:
    """Copy a ``RedisCacheClient`` for a backend's list of servers."""
    client = copy.copy(client)
    client._servers = servers
    return client


def reuse_pools(client: Any, earlier: Any) -> bool:
    """Give a ``RedisCacheClient`` the pools of one with the same settings, or else return False."""
    settings = attrgetter("__class__", "_servers", "_pool_class", "_pool_options")
    with contextlib.suppress(AttributeError):
        if settings(client) == settings(earlier):
            client._pools = earlier._pools
        return client._pools is earlier._pools
    return False


def lift_default_pool_limit(client: Any) -> None:
    """Let a ``RedisCacheClient`` exceed the 100 connections of redis-py 8, or else keep that limit."""
    with contextlib.suppress(AttributeError):
        pool_class, library, options = attrgetter("_pool_class", "_lib", "_pool_options")(client)
        if pool_class.__init__ is library.ConnectionPool.__init__ and _owns_pools(client):
            options.setdefault("max_connections", 2**31)  # A limit in the URL takes precedence.


def close_idle_cache_connections(client: Any) -> None:
    """Close the idle connections of a ``RedisCacheClient``, or else leave them open."""
    with contextlib.suppress(AttributeError):
        if _owns_pools(client):
            for pool in list(client._pools.values()):
                pool.disconnect(inuse_connections=False)


def disconnect_shared_pools(client: Any, *, also_of_site: bool) -> bool:
    """Close the idle connections of a ``RedisCacheClient`` that is in use, or else return False.

    A ``BlockingConnectionPool`` takes no lock, so it could close one that a thread has just taken.
    """
    with contextlib.suppress(Exception):
        if not (also_of_site or _owns_pools(client)):
            return False
        pools, plain = attrgetter("_pools", "_lib.ConnectionPool")(client)
        for pool in list(pools.values()):
            if type(pool).disconnect is not plain.disconnect:
                return False
            pool.disconnect(inuse_connections=False)
        return True
    return False


def _owns_pools(client: Any) -> bool:
    """Return False if the site's code builds the pools, which may then serve the whole process."""
    builders = attrgetter("_get_connection_pool", "_pool_class.from_url")(client)
    return all(builder.__module__.startswith(("django.", "redis.")) for builder in builders)


# Connections and transactions


def commit_callbacks(connection: Any) -> list[Any]:
    """Return the callbacks that wait for the commit."""
    return [entry[1] for entry in connection.run_on_commit]


def imitate_atomic_block(connection: Any) -> None:
    """Make a connection act as in a new ``atomic()`` block."""
    connection.in_atomic_block = True
    connection.needs_rollback = False
    connection.run_on_commit = []


def raised_while_connecting(error: BaseException) -> bool:
    """Return whether an error comes from a backend's attempt to open a connection."""
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code.co_name == "get_new_connection" for frame, _ in frames)


def alias_of_error(error: BaseException) -> str | None:
    """Return the database whose driver has raised an error, if Django has translated that error."""
    translation = sys.modules["django.db.utils"].DatabaseErrorWrapper.__exit__.__code__
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code is translation:
            return getattr(getattr(frame.f_locals.get("self"), "wrapper", None), "alias", None)
    return None


def renew_local_storage(handler: Any) -> None:
    """Recreate the per-thread storage of ``django.db.connections``."""
    handler._connections = sys.modules["asgiref.local"].Local(handler.thread_critical)


# Tasks


def set_return_value(result: Any, value: object) -> None:
    """Give a ``TaskResult`` its return value, for which Django has no setter."""
    object.__setattr__(result, "_return_value", value)


# Querysets and deletions


def model_arguments(method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a call to a method of ``Model`` by their names."""
    return dict(zip(_MODEL_PARAMETERS[method], args, strict=False)) | kwargs


def after_related_lookup(descriptor: Any, observe: Callable[[Any, Any], None]) -> None:
    """Pass an instance and its related object to ``observe``, whenever a relation finds that object."""
    get_object = descriptor.get_object

    def observed(instance: Any) -> Any:
        related = get_object(instance)
        observe(instance, related)
        return related

    descriptor.get_object = observed


def has_run(rows: Any) -> bool:
    """Return whether a queryset holds its results."""
    return rows._result_cache is not None


def defers_fields(rows: Any) -> bool:
    """Return whether a queryset has ``only()`` or ``defer()``. It may also be a manager."""
    return bool(rows.all().query.deferred_loading[0])


def write_alias(rows: Any) -> str:
    """Return the database that a queryset writes to."""
    return str(rows._db or sys.modules["django.db"].router.db_for_write(rows.model))


def written_rows(rows: Any) -> Any:
    """Copy a queryset without the clauses that a write ignores."""
    copy = rows.all()
    copy.query.select_for_update = False
    copy.query.distinct_fields = ()
    return copy


def receivers_of(signal: Any, sender: type) -> list[Any]:
    """Return the receivers that are connected for one sender and not for all."""
    for_all = [*chain(*signal._live_receivers(object))]
    return [each for each in chain(*signal._live_receivers(sender)) if each not in for_all]


@contextlib.contextmanager
def around_row_write(model: Any, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Pass the write of each ``save()``, without its signals, to ``wrapper``.

    ``wrapper`` gets the object, the database's alias, Django's ``raw`` and the write to call.
    """
    save_table = model._save_table
    if getattr(save_table, "fencepost_wrapper", None) is wrapper:  # Two entries share the model.
        yield
        return
    own = vars(model).get("_save_table")

    @functools.wraps(save_table)
    def wrapped(instance: Any, *args: Any, **kwargs: Any) -> Any:
        given = dict(zip(_SAVE_TABLE_PARAMETERS, args, strict=False)) | kwargs
        write = functools.partial(save_table, instance, *args, **kwargs)
        return wrapper(instance, given["using"], given["raw"], write)

    vars(wrapped)["fencepost_wrapper"] = wrapper
    model._save_table = wrapped
    try:
        yield
    finally:
        if own is None:
            del model._save_table
        else:
            model._save_table = own


def delete_without_signals(rows: Any, using: str) -> None:
    """Delete rows with one statement and without ``on_delete``."""
    rows._raw_delete(using)


def collected_objects(collector: Any) -> Any:
    """Return the objects of a deletion by model."""
    return collector.data


def exclude_from_deletion(collector: Any, model: Any, objects: Sequence[Any]) -> None:
    """Make a collector delete only what depends on ``objects``."""
    if others := collector.data.pop(model, set()).difference(objects):
        collector.data[model] = others


# Cache backends


def redis_client_factory(cache: Any) -> Any:
    """Return the object that has ``get_client`` in django-redis or ``RedisCache``, or else None."""
    return getattr(cache, "client", None) or getattr(cache, "_cache", None)


def stop_ignoring_exceptions(cache: Any) -> None:
    """Turn off ``IGNORE_EXCEPTIONS`` of a django-redis backend. Other backends are unaffected."""
    cache._ignore_exceptions = False
