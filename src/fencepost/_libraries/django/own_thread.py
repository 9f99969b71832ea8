"""Gives each call of a flusher's task its own thread for the async ORM and ``sync_to_async``.

Below ``async_to_sync``, asgiref sends queries to the thread that waits, even those of a task with an
empty context. They would join that request's transaction, whose rollback would lose the acknowledged
changes of all writers. Elsewhere they would share one thread, whose broken connection nobody closes.

The thread closes its connections and ends after the call, so a flusher's task holds none while idle.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final

from fencepost._libraries.django import loaded, undocumented
from fencepost._libraries.django.connections import close_connections

needed: Final = ContextVar("fencepost_own_thread", default=False)
"""Whether this task calls the application's code on behalf of others."""


async def call(function: Callable[..., Awaitable[Any]], *args: Any) -> Any:
    """Await a function. Its own calls of fencepost use the same thread as its queries."""
    asgiref_sync = loaded("asgiref.sync")
    key = asgiref_sync and asgiref_sync.ThreadSensitiveContext()
    variables = undocumented.variables_for_own_thread(asgiref_sync, key) if key else {}
    tokens = [variable.set(value) for variable, value in {**variables, needed: False}.items()]
    waits = True
    try:
        return await function(*args)
    except BaseException as error:
        # After a timeout, retries must not pile up threads with stuck queries.
        waits = isinstance(error, Exception)
        raise
    finally:
        with contextlib.suppress(ValueError):  # The garbage collector ends an abandoned task.
            for token in tokens:
                token.var.reset(token)
        # The exit of ThreadSensitiveContext would wait even after a cancellation, and in
        # asgiref 3.8 it would block the event loop.
        if key and (executor := undocumented.take_executor(asgiref_sync, key)):
            with contextlib.suppress(RuntimeError):  # The interpreter is exiting.
                closed = executor.submit(close_connections)
                executor.shutdown(wait=False)
                if waits:
                    await asyncio.shield(asyncio.wrap_future(closed))
