"""The API for likes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from fencepost.campus.api import schemas
from fencepost.campus.api.activities import EXAMPLE, to_schema
from fencepost.campus.api.operations import OUTAGES, JsonResponse, Operation, Success
from fencepost.campus.web import forms
from fencepost.campus.web.request import campus_of

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def _set_like(request: Request, *, liked: bool) -> Response:
    result = await campus_of(request).like(
        forms.path_id(request),
        forms.path_user(request),
        liked=liked,
        durability=forms.durability(forms.query_value(request, "durability")),
    )
    return JsonResponse(schemas.Like(result.liked, result.count, result.changed))


async def put_like(request: Request) -> Response:
    return await _set_like(request, liked=True)


async def delete_like(request: Request) -> Response:
    return await _set_like(request, liked=False)


async def list_likers(request: Request) -> Response:
    activity_id, after = forms.path_id(request), forms.query_value(request, "after")
    page = await forms.at_cursor(
        campus_of(request).likers(activity_id, after, forms.page_limit(request))
    )
    likers = [schemas.Liker(str(user)) for user in page.items]
    return JsonResponse(schemas.LikerPage(likers, page.after))


async def list_liked(request: Request) -> Response:
    user, after = forms.path_user(request), forms.query_value(request, "after")
    page = await forms.at_cursor(campus_of(request).liked(user, after, forms.page_limit(request)))
    return JsonResponse(
        schemas.LikedPage([to_schema(card, user) for card in page.cards], page.next)
    )


_LIKE: Final = "/api/activities/{id}/likes/{user}"
_CURSOR: Final = "WzE3NzI0NDU2MDAwMDAwMDAsImFkYSJd"

OPERATIONS: Final = [
    Operation(
        "PUT",
        _LIKE,
        put_like,
        "Like an activity (idempotent)",
        Success(200, "The new state.", schemas.Like(liked=True, like_count=41, changed=True)),
        query=("durability",),
        fails=("not-found", "invalid-input", *OUTAGES),
    ),
    Operation(
        "DELETE",
        _LIKE,
        delete_like,
        "Remove a like (idempotent)",
        Success(200, "The new state.", schemas.Like(liked=False, like_count=40, changed=True)),
        query=("durability",),
        fails=("not-found", "invalid-input", *OUTAGES),
    ),
    Operation(
        "GET",
        "/api/activities/{id}/likes",
        list_likers,
        "List the users who like an activity, newest first",
        Success(200, "A page of users.", schemas.LikerPage([schemas.Liker("ada")], _CURSOR)),
        query=("limit:rows", "after:cursor"),
        fails=("not-found", "invalid-input", *OUTAGES),
    ),
    Operation(
        "GET",
        "/api/users/{user}/likes",
        list_liked,
        "List the activities that a user likes, newest first",
        Success(200, "A page of activities.", schemas.LikedPage([EXAMPLE], None)),
        query=("limit:rows", "after:cursor"),
        fails=("invalid-input", *OUTAGES),
    ),
]
