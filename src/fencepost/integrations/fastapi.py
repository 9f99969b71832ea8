"""A lifespan for FastAPI and Starlette that runs flushers, workers and outbox relays."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Protocol, TypeAlias, runtime_checkable

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum, Refused
from fencepost._serialization.hints import lazy_signature
from fencepost.jobs import AsyncJobs, AsyncWorker, Jobs, Worker

__all__ = ["lifespan"]

_Manager: TypeAlias = AbstractAsyncContextManager[Any] | AbstractContextManager[Any]
_Factory: TypeAlias = Callable[[], _Manager] | Callable[[Any], _Manager]
_Client: TypeAlias = Client | AsyncClient | Quorum | AsyncQuorum


@runtime_checkable
class _Flushable(Protocol):
    def flusher(self) -> _Manager: ...


@runtime_checkable
class _Relay(Protocol):
    def running(self) -> _Manager: ...


def lifespan(
    *services: _Client | Jobs | AsyncJobs | _Flushable | _Relay | _Factory,
) -> Callable[[object], AbstractAsyncContextManager[Any]]:
    """Return a lifespan that starts services with the application and drains them at shutdown.

    Clients open first, workers start last, and other services start in the order given. Shutdown
    reverses that order, so flushers and relays also deliver the writes of the last jobs. Sync
    services start and stop in a thread.

    Args:
        *services: Any of the following, sync or async:

            - A client or a quorum, which is closed at shutdown.
            - A like cache, a reaction cache or a write-behind writer, whose flusher runs.
            - An outbox relay.
            - A queue, for which a worker runs.
            - A function without arguments that returns a context manager, such as
              ``lambda: queue.worker(concurrency=50)``. It is called at each start-up.
            - Your own lifespan function, which takes the application. A mapping that it yields
              becomes ``request.state``.

    Raises:
        Refused: A service is none of these.

    Examples:
        >>> from fastapi import FastAPI
        >>> app = FastAPI(lifespan=lifespan(client, mail))  # It runs a worker for the queue.
    """
    factories = [_factory(service) for service in services]

    @contextlib.asynccontextmanager
    async def run(app: object) -> AsyncIterator[dict[str, Any] | None]:
        managers = [factory(app) if _needs_app(factory) else factory() for factory in factories]
        state: dict[str, Any] = {}
        async with contextlib.AsyncExitStack() as stack:
            for manager in sorted(managers, key=_start_order):
                value = await _enter(stack, manager)
                if isinstance(value, Mapping):
                    state.update(value)
            yield state or None  # Not every server supports state.

    return run


def _factory(service: object) -> Callable[..., object]:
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


def _needs_app(factory: Callable[..., object]) -> bool:
    try:
        lazy_signature(factory).bind()
    except TypeError:
        return True
    except ValueError:  # Some built-in functions have no signature.
        pass
    return False


def _start_order(manager: object) -> tuple[bool, bool]:
    return not isinstance(manager, _Client), isinstance(manager, Worker | AsyncWorker)


async def _enter(stack: contextlib.AsyncExitStack, manager: object) -> object:
    if isinstance(manager, Client | AsyncClient):  # A lost invalidation must not fail the shutdown.
        manager = manager.lifespan()
    if isinstance(manager, AbstractAsyncContextManager):
        return await stack.enter_async_context(manager)
    if isinstance(manager, AbstractContextManager):
        value = await asyncio.to_thread(manager.__enter__)
        stack.push_async_exit(lambda *error: asyncio.to_thread(manager.__exit__, *error))
        return value
    raise Refused(f"a service function must return a context manager, got {manager!r}")
