"""Closes the database connections that async loaders open after their ASGI request has ended.

Each request has one thread for ``sync_to_async``, and Django closes that thread's connections once.
A refresh or a shared load can query later, in that thread or in its replacement. A pool would never
get such a connection back. The loads of a request share it, so it stays open until all have ended.
A connection that the application's own task has queried is left to that task.

Behind sync middleware, asgiref refuses such queries. Sent to the request's thread, they could deadlock
with it, or read the schema that the middleware has restored. So a later caller loads in its own request.
"""

import asyncio
import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from fencepost._libraries.asyncio import detach, new_task
from fencepost._libraries.django import loaded, undocumented
from fencepost.observe import log

_THREAD_EXIT: Final = 30.0
_MAX_WRAPPED: Final = 5
_WAIT_BUDGET: Final = 1.0
_NO_REQUEST: Final = contextlib.nullcontext()


class _Opened:
    """A connection that a loader has opened, and the execute wrapper that notices other users."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._driver_connection = connection.connection
        self._thread = threading.current_thread()
        self._has_other_user = False
        self._unwrap = undocumented.add_execute_wrapper(connection, self)

    def __call__(self, execute: Callable[..., Any], *details: Any) -> Any:
        self._has_other_user |= _loading.get() is None
        return execute(*details)

    def close(self) -> None:
        connection = self._connection
        self._unwrap()
        if self._has_other_user or connection.connection is not self._driver_connection:
            return
        if undocumented.autocommit_is_off(connection):
            return  # Only the application may end its transaction.
        if self._thread is not threading.current_thread():
            if self._thread.is_alive():
                return  # The thread belongs to an executor, and reuses its connection.
            connection.inc_thread_sharing()
        connection.close()


class _Request:
    """The loads that one request has started.

    Attributes:
        loop: The event loop of its loads.
        loads: The number of loaders that are running.
        ended_in: The request's own thread, once the request has ended.
        opened: The connections that loaders have opened since then.
        first_wait: When it first waited for a refresh that asgiref had refused.
    """

    loop: asyncio.AbstractEventLoop

    def __init__(self) -> None:
        self.loads = 0
        self.ended_in: threading.Thread | None = None
        self.opened: list[_Opened] = []
        self.first_wait: float | None = None


_requests: Final[WeakKeyDictionary[object, _Request]] = WeakKeyDictionary()
_loading: Final[ContextVar[_Request | None]] = ContextVar("fencepost_request", default=None)


class _Loader:
    """Surrounds each call of a loader."""

    def __init__(self, request: _Request) -> None:
        self._request = request

    def __enter__(self) -> None:
        self._request.loop = asyncio.get_running_loop()
        self._request.loads += 1
        self._token = _loading.set(self._request)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        request = self._request
        request.loads -= 1
        if kind is GeneratorExit:  # The event loop is gone.
            return
        _loading.reset(self._token)
        # Closing needs a thread. A query that is still connecting is left to `_on_connect`.
        if request.opened and not request.loads:
            _start_closing(request)


def watch_request() -> _Request | None:
    """Notice the end of the current ASGI request, if there is one. Call this before it can end."""
    asgi_context = _asgi_context()
    if asgi_context is None:
        return None
    _connect_receivers()
    return _request_of(asgi_context)


def closing_after_request() -> AbstractContextManager[None]:
    """Return the context for one call of an async loader."""
    request = watch_request()
    return _NO_REQUEST if request is None else _Loader(request)


def outlived_request(error: BaseException | None) -> bool:
    """Return whether a load has failed because asgiref refused a late query."""
    return any(map(undocumented.is_from_thread_executor, _with_wrapped(error)))


def request_may_wait(now: float) -> bool:
    """Return whether this request may wait for one more refused refresh. A page can have many."""
    if (request := watch_request()) is None:
        return True
    if request.first_wait is None:
        request.first_wait = now
    return now - request.first_wait <= _WAIT_BUDGET


def release_request(error: BaseException) -> None:
    """Drop the frames of a logged error. Their cycles would keep a request and its thread alive."""
    if _asgi_context() is not None:
        for each in _with_wrapped(error):
            each.__traceback__ = None


def _with_wrapped(
    error: BaseException | None, depth: int = _MAX_WRAPPED
) -> Iterator[BaseException]:
    if error is not None and depth:
        yield error
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for each in (error.__cause__ or error.__context__, *members):
            yield from _with_wrapped(each, depth - 1)


def _asgi_context() -> Any:
    if loaded("django.db.backends.signals") is None:
        return None
    return undocumented.thread_sensitive_context(loaded("asgiref.sync"))


def _request_of(asgi_context: object) -> _Request:
    return _requests.get(asgi_context) or _requests.setdefault(asgi_context, _Request())


@functools.cache
def _connect_receivers() -> None:
    loaded("django.core.signals").request_finished.connect(_on_request_finished)
    loaded("django.db.backends.signals").connection_created.connect(_on_connect)


def _on_request_finished(**_: object) -> None:
    if (asgi_context := _asgi_context()) is not None:
        _request_of(asgi_context).ended_in = threading.current_thread()


def _on_connect(connection: Any, **_: object) -> None:
    request = _loading.get()
    if request is None or request.ended_in is None:
        return
    request.opened.append(_Opened(connection))

    def on_done(_: object) -> None:
        if request.opened and not request.loads:
            _start_closing(request)

    # A task can outlast its loader, as the others of a failed gather() do.
    with contextlib.suppress(RuntimeError):  # The event loop is closed.
        if (task := undocumented.calling_task(loaded("asgiref.sync"))) is not None:
            request.loop.call_soon_threadsafe(task.add_done_callback, on_done)
        else:  # The close then follows the call that has connected.
            request.loop.call_soon_threadsafe(on_done, None)


def _start_closing(request: _Request) -> None:
    detach(new_task(_close_in_thread(request), "fencepost-close"))


async def _close_in_thread(request: _Request) -> None:
    with contextlib.suppress(RuntimeError):  # No thread can serve the request, so none has queried.
        await loaded("asgiref.sync").sync_to_async(_close_all)(request)


def _close_all(request: _Request) -> None:
    if request.ended_in is not None and request.ended_in is not threading.current_thread():
        request.ended_in.join(_THREAD_EXIT)  # It exits after the calls that it has received.
    while request.opened and not request.loads:
        try:
            request.opened.pop().close()
        except Exception:
            log.exception("cannot close the database connection of a loader")
