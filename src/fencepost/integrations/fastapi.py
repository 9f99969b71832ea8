"""A lifespan for FastAPI and Starlette that runs flushers, workers and outbox relays."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
)
from typing import Any, Protocol, TypeAlias, runtime_checkable

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum, Refused
from fencepost.jobs import AsyncJobs, AsyncWorker, Jobs, Worker

__all__ = ["lifespan"]

_Manager: TypeAlias = AbstractAsyncContextManager[Any] | AbstractContextManager[Any]
_Client: TypeAlias = Client | AsyncClient | Quorum | AsyncQuorum


@runtime_checkable
class _Flushable(Protocol):
    def flusher(self) -> _Manager: ...


@runtime_checkable
class _Relay(Protocol):
    def running(self) -> _Manager: ...


def lifespan(
    *services: _Client | Jobs | AsyncJobs | _Flushable | _Relay | Callable[[], _Manager],
) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Return a lifespan that starts services with the application and drains them at shutdown.

    Clients open first, workers start last, and other services start in the order given. Shutdown
    reverses that order, so flushers and relays also deliver the writes of the last jobs. Sync
    services start and stop in a thread.

    Args:
        *services: Any of the following, sync or async:

            - A client or a quorum, which is closed at shutdown.
            - A like cache or a write-behind writer, whose flusher runs.
            - An outbox relay.
            - A queue, for which a worker runs.
            - A function without arguments that returns a context manager, such as
              ``lambda: queue.worker(concurrency=50)``. It is called at each start-up.

    Raises:
        Refused: A service is none of these.
    """
    factories = [_factory(service) for service in services]

    @asynccontextmanager
    async def run(app: object) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            for manager in sorted((factory() for factory in factories), key=_start_order):
                await _enter(stack, manager)
            yield

    return run


def _factory(service: object) -> Callable[[], object]:
    if isinstance(service, _Client):
        return lambda: service
    if isinstance(service, Jobs | AsyncJobs):
        return service.worker
    if isinstance(service, _Flushable):
        return service.flusher
    if isinstance(service, _Relay):
        return service.running
    if isinstance(service, AbstractAsyncContextManager | AbstractContextManager):
        raise Refused(
            "a worker or another context manager can run only once; pass a function that creates "
            "it, such as lambda: queue.worker(concurrency=50)"
        )
    if not callable(service) or inspect.iscoroutinefunction(service):
        raise Refused(
            "a service must be a client, like cache, write-behind writer, relay, queue, or a "
            f"function that returns a context manager, got {service!r}"
        )
    return service


def _start_order(manager: object) -> tuple[bool, bool]:
    return not isinstance(manager, _Client), isinstance(manager, Worker | AsyncWorker)


async def _enter(stack: AsyncExitStack, manager: object) -> None:
    if isinstance(manager, AbstractAsyncContextManager):
        await stack.enter_async_context(manager)
    elif isinstance(manager, AbstractContextManager):
        await asyncio.to_thread(manager.__enter__)
        stack.push_async_exit(lambda *error: asyncio.to_thread(manager.__exit__, *error))
    else:
        raise Refused(f"a service function must return a context manager, got {manager!r}")
