"""The API as a table: the router and the OpenAPI document are both made of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.types import Receive, Scope, Send

Handler = Callable[[Request], Awaitable[Response]]


@dataclass(frozen=True)
class Answer:
    """One way an operation answers when it succeeds; without a ``media`` it has no body."""

    status: int
    says: str
    schema: str | None = None
    example: Any = None
    media: str = "application/json"
    headers: tuple[str, ...] = ()


@dataclass(frozen=True)
class Operation:
    """One method of one path.

    Args:
        method: The HTTP method.
        path: The route's template.
        handler: What serves it.
        summary: One line.
        answer: How it answers on success.
        query: Query parameters, explained in ``openapi.PARAMETERS``; what follows a colon tells
            those apart that share a name.
        body: The name of the body's schema, and an example of it.
        fails: Slugs of the problems it may answer with, besides those that any may.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    answer: Answer
    query: tuple[str, ...] = ()
    body: tuple[str, Any] | None = None
    fails: tuple[str, ...] = ()


def routes(operations: Iterable[Operation]) -> list[Route]:
    """One route a path, so that a wrong method is answered with all the right ones."""
    by_path: dict[str, dict[str, Handler]] = {}
    for operation in operations:
        by_path.setdefault(operation.path, {})[operation.method] = operation.handler
    return [
        Route(path, _Endpoint(handlers), methods=[*handlers]) for path, handlers in by_path.items()
    ]


class _Endpoint:
    """The ASGI application of one path, which selects a handler by the request's method."""

    def __init__(self, handlers: dict[str, Handler]) -> None:
        self._handlers = handlers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        method = "GET" if scope["method"] == "HEAD" else scope["method"]
        response = await self._handlers[method](Request(scope, receive))
        await response(scope, receive, send)


class JsonResponse(Response):
    """A JSON response encoded by msgspec, which is several times faster than ``json``."""

    media_type = "application/json"

    def render(self, content: Any) -> bytes:
        return msgspec.json.encode(content)
