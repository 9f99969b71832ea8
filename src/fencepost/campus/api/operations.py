"""Declares API operations once, for both the router and the OpenAPI document."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

JSON_TYPE = (b"content-type", b"application/json")
Handler = Callable[[Request], Awaitable[Response]]
OUTAGES = ("unavailable", "outcome-unknown", "overloaded", "database-unavailable")
BAD_BODY = ("bad-request", "unsupported-media-type")


@dataclass(frozen=True)
class Success:
    """A successful response. The example's type is its schema. An empty ``media`` means no body."""

    status: int
    description: str
    example: msgspec.Struct | None = None
    media: str = "application/json"
    headers: tuple[str, ...] = ()


@dataclass(frozen=True)
class Operation:
    """One method of one path.

    Args:
        method: The HTTP method.
        path: The path template.
        handler: Serves the request. Its name is the published ``operationId``, so keep it stable.
            Its docstring is the published summary.
        success: The successful response.
        query: Keys of ``openapi.PARAMETERS``. A suffix after a colon selects a variant.
        body: An example of the request body, whose type is the schema.
        fails: Possible problem types, in addition to those of every operation.
    """

    method: str
    path: str
    handler: Handler
    success: Success
    query: tuple[str, ...]
    body: msgspec.Struct | None
    fails: tuple[str, ...]


class Api(list[Operation]):
    """Operations in the order of their declaration."""

    def operation(
        self,
        method: str,
        path: str,
        success: Success,
        *,
        query: tuple[str, ...] = (),
        body: msgspec.Struct | None = None,
        fails: tuple[str, ...] = (),
    ) -> Callable[[Handler], Handler]:
        """Declare the decorated function as the handler of an ``Operation``."""

        def declare(handler: Handler) -> Handler:
            self.append(Operation(method, path, handler, success, query, body, fails))
            return handler

        return declare


def routes(operations: Iterable[Operation]) -> list[Route]:
    """Build one route per path, so that a 405 response lists all of the path's methods."""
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

    media_type, background = "application/json", None

    def __init__(self, content: Any, status_code: int = 200) -> None:
        self.status_code, self.body = status_code, msgspec.json.encode(content)
        self.raw_headers = [(b"content-length", b"%d" % len(self.body)), JSON_TYPE]
