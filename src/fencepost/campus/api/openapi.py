"""The list of all API operations, and the OpenAPI document generated from it."""

import re
from functools import cache
from typing import Any, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from fencepost import __version__
from fencepost._core.iterables import grouped
from fencepost.campus.api import activities, monitoring, schemas, seats
from fencepost.campus.api.operations import Api, JsonResponse, Operation, Success
from fencepost.campus.problems import KINDS
from fencepost.campus.web.forms import LIMIT_DEFAULT, LIMIT_MAX
from fencepost.campus.web.paths import root
from fencepost.likes import DURABILITIES

_REF: Final = "#/components/schemas/{name}"
_LIMIT: Final = {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT}
PARAMETERS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "id": ("The activity's id.", msgspec.json.schema(schemas.Id)),
    "user": ("The user's id.", msgspec.json.schema(schemas.User)),
    "durability": (
        "When to respond. `behind`: once Redis has the change. `replicated`: once a replica, or the"
        " embedded server's disk, has it. `committed`: once SQL has it. On a timeout the problem"
        " type is `outcome-unknown`, and the change may have been applied.",
        {"type": "string", "enum": list(DURABILITIES), "default": DURABILITIES[0]},
    ),
    "limit": ("Maximum number of items.", _LIMIT),
    "limit:rows": (
        "Page size. Recent unlikes can shorten a page."
        " Only `next` shows whether more pages follow.",
        _LIMIT,
    ),
    "after": ("The `next` value of the previous page.", msgspec.json.schema(schemas.Id)),
    "after:cursor": (
        "The `next` value of the previous page. New likes do not shift later pages.",
        msgspec.json.schema(schemas.Cursor),
    ),
}
_COMMON_PROBLEMS: Final = (
    "host-refused",
    "unauthorized",
    "forbidden",
    "method-not-allowed",
    "body-too-large",
    "too-many-attempts",
    "internal",
)


# Routes are matched in order, so the busiest ones come first.
OPERATIONS: Final = Api([*activities.like_api, *activities.api, *seats.api, *monitoring.api])


@OPERATIONS.operation("GET", "/openapi.json", Success(200, "OpenAPI 3.1."))
async def openapi_document(request: Request) -> Response:
    """Get this document."""
    servers = {"servers": [{"url": root(request)}]} if root(request) else {}
    return JsonResponse(document() | servers)


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI 3.1 document."""
    types: list[type] = [schemas.Problem]
    paths: dict[str, dict[str, Any]] = {}
    for operation in OPERATIONS:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _describe(operation)
        types += [type(body) for body in (operation.body, operation.success.example) if body]
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "campus",
            "version": __version__,
            "summary": "An activity board with likes, seat reservations and reminders.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": msgspec.json.schema_components(types, ref_template=_REF)[1],
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "Required if the service uses authentication.",
                }
            },
        },
        "security": [{}, {"token": []}],
    }


def _describe(operation: Operation) -> dict[str, Any]:
    response = operation.success
    success: dict[str, Any] = {"description": response.description}
    if response.media:
        success["content"] = {
            response.media: _content(response.example) if response.example else {}
        }
    if response.headers:
        success["headers"] = {name: {"schema": {"type": "string"}} for name in response.headers}
    described: dict[str, Any] = {
        "operationId": operation.handler.__name__,
        "summary": (operation.handler.__doc__ or "").removesuffix("."),
        "parameters": [
            *(_parameter(name, "path") for name in re.findall(r"{(\w+)}", operation.path)),
            *(_parameter(name, "query") for name in operation.query),
        ],
        "responses": {str(response.status): success, **_failures(operation)},
    }
    if operation.body:
        media = {"application/json": _content(operation.body)}
        described["requestBody"] = {"required": True, "content": media}
    return described


def _failures(operation: Operation) -> dict[str, Any]:
    slugs = (*operation.fails, *_COMMON_PROBLEMS)
    by_status = grouped((str(KINDS[slug].status), slug) for slug in slugs)
    return {
        status: {
            "description": "; ".join(f"{KINDS[slug].title} ({slug})" for slug in slugs),
            "content": {"application/problem+json": {"schema": _ref("Problem")}},
        }
        for status, slugs in sorted(by_status.items())
    }


def _parameter(name: str, where: str) -> dict[str, Any]:
    description, schema = PARAMETERS[name]
    return {
        "name": name.partition(":")[0],
        "in": where,
        "required": where == "path",
        "description": description,
        "schema": schema,
    }


def _ref(name: str) -> dict[str, str]:
    return {"$ref": _REF.format(name=name)}


def _content(example: msgspec.Struct) -> dict[str, Any]:
    return {"schema": _ref(type(example).__name__), "example": msgspec.to_builtins(example)}
