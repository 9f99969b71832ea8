"""The API for activities and their likes."""

from collections.abc import Awaitable
from datetime import UTC, datetime
from typing import Any, Final

from msgspec import UNSET
from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.api import schemas
from fencepost.campus.api.operations import BAD_BODY, OUTAGES, Api, JsonResponse, Success
from fencepost.campus.service import Card
from fencepost.campus.web import forms
from fencepost.campus.web.paths import root
from fencepost.campus.web.request import campus_of
from fencepost.errors import FencepostError
from fencepost.likes import LikeStatus

api: Final = Api()
like_api: Final = Api()
_FIELDS: Final = ("Chess evening", "South lawn", datetime(2026, 3, 1, 17, 30, tzinfo=UTC), 32)
EXAMPLE: Final = schemas.Activity(12, *_FIELDS, datetime(2026, 2, 1, tzinfo=UTC), 41, liked=True)
_UPDATED: Final = Success(200, "The updated activity.", EXAMPLE)
_FAILS: Final = ("not-found", "invalid-input", *OUTAGES)
_EDIT_FAILS: Final = (*BAD_BODY, *_FAILS)
_ACTIVITY: Final = "/api/activities/{id}"
_LIKE: Final = "/api/activities/{id}/likes/{user}"
_CURSOR: Final = "WzE3NzI0NDU2MDAwMDAwMDAsImFkYSJd"


def to_schema(card: Card, user: str | None = None) -> schemas.Activity:
    """Convert a card to its API representation."""
    activity, status = card.activity, card.status
    return schemas.Activity(
        id=activity.id,
        title=activity.title,
        place=activity.place,
        starts_at=activity.starts_at.replace(microsecond=0),
        capacity=activity.capacity,
        created_at=activity.created_at.replace(microsecond=0),
        like_count=None if status is None else status.count,
        liked=None if status is None or user is None else status.liked,
        description=activity.description or UNSET,
        ends_at=activity.ends_at or UNSET,
    )


def _query_user(request: Request) -> str | None:
    user = forms.query_value(request, "user")
    return None if user is None else forms.user_name(user)


@api.operation(
    "POST",
    "/api/activities",
    Success(201, "The new activity.", EXAMPLE, headers=("Location",)),
    body=schemas.NewActivity(*_FIELDS),
    fails=(*BAD_BODY, "invalid-input", "outcome-unknown", "database-unavailable"),
)
async def create_activity(request: Request) -> Response:
    """Create an activity."""
    activity = await campus_of(request).create(forms.new_activity(await forms.read_json(request)))
    body = to_schema(Card(activity, LikeStatus(liked=False, count=0)))
    response = JsonResponse(body, 201)
    response.headers["Location"] = f"{root(request)}/api/activities/{activity.id}"
    return response


@api.operation(
    "GET",
    "/api/activities",
    Success(200, "A page of activities.", schemas.ActivityPage([EXAMPLE], 12)),
    query=("user", "limit", "after"),
    fails=("invalid-input", *OUTAGES),
)
async def list_activities(request: Request) -> Response:
    """List activities, newest first."""
    user, after = _query_user(request), forms.query_value(request, "after")
    below = None if after is None else forms.number(after, "after")
    page = await campus_of(request).page(user, below, forms.page_limit(request))
    if page.outage is not None:
        raise page.outage
    items = [to_schema(card, user) for card in page.cards]
    return JsonResponse(schemas.ActivityPage(items, int(page.next) if page.next else None))


@api.operation(
    "GET", _ACTIVITY, Success(200, "The activity.", EXAMPLE), query=("user",), fails=_FAILS
)
async def get_activity(request: Request) -> Response:
    """Get an activity."""
    user = _query_user(request)
    card = await campus_of(request).card(forms.path_id(request), user)
    return JsonResponse(to_schema(card, user))


@api.operation("PUT", _ACTIVITY, _UPDATED, body=schemas.NewActivity(*_FIELDS), fails=_EDIT_FAILS)
async def replace_activity(request: Request) -> Response:
    """Replace all fields of an activity (idempotent)."""
    return await _change(request, forms.replacement(await forms.read_json(request)))


@api.operation(
    "PATCH", _ACTIVITY, _UPDATED, body=schemas.ActivityChange(place="South lawn"), fails=_EDIT_FAILS
)
async def change_activity(request: Request) -> Response:
    """Update some fields of an activity (idempotent)."""
    return await _change(request, forms.changes(await forms.read_json(request)))


async def _change(request: Request, fields: dict[str, Any]) -> Response:
    campus = campus_of(request)
    activity = await campus.change(forms.path_id(request), fields)
    try:
        statuses = await campus.statuses([activity.id], None)
    except FencepostError:
        statuses = {}  # The update has succeeded, so the response must not be an error.
    return JsonResponse(to_schema(Card(activity, statuses.get(activity.id))))


@api.operation(
    "DELETE", _ACTIVITY, Success(204, "The activity was deleted.", media=""), fails=_FAILS
)
async def delete_activity(request: Request) -> Response:
    """Delete an activity with its likes, seats and reminders."""
    await campus_of(request).delete(forms.path_id(request))
    return Response(status_code=204)


async def _set_like(request: Request, *, liked: bool) -> Response:
    result = await campus_of(request).like(
        forms.path_id(request),
        forms.path_user(request),
        liked=liked,
        durability=forms.durability(forms.query_value(request, "durability")),
    )
    return JsonResponse(schemas.Like(result.liked, result.count, result.changed))


@like_api.operation(
    "PUT",
    _LIKE,
    Success(200, "The new state.", schemas.Like(liked=True, like_count=41, changed=True)),
    query=("durability",),
    fails=_FAILS,
)
def put_like(request: Request) -> Awaitable[Response]:
    """Like an activity (idempotent)."""
    return _set_like(request, liked=True)


@like_api.operation(
    "DELETE",
    _LIKE,
    Success(200, "The new state.", schemas.Like(liked=False, like_count=40, changed=True)),
    query=("durability",),
    fails=_FAILS,
)
def delete_like(request: Request) -> Awaitable[Response]:
    """Remove a like (idempotent)."""
    return _set_like(request, liked=False)


@like_api.operation(
    "GET",
    "/api/activities/{id}/likes",
    Success(200, "A page of users.", schemas.LikerPage([schemas.Liker("ada")], _CURSOR)),
    query=("limit:rows", "after:cursor"),
    fails=_FAILS,
)
async def list_likers(request: Request) -> Response:
    """List the users who like an activity, newest first."""
    activity_id, after = forms.path_id(request), forms.query_value(request, "after")
    page = await forms.at_cursor(
        campus_of(request).likers(activity_id, after, forms.page_limit(request))
    )
    likers = [schemas.Liker(str(user)) for user in page.items]
    return JsonResponse(schemas.LikerPage(likers, page.after))


@like_api.operation(
    "GET",
    "/api/users/{user}/likes",
    Success(200, "A page of activities.", schemas.LikedPage([EXAMPLE], None)),
    query=("limit:rows", "after:cursor"),
    fails=("invalid-input", *OUTAGES),
)
async def list_liked(request: Request) -> Response:
    """List the activities that a user likes, newest first."""
    user, after = forms.path_user(request), forms.query_value(request, "after")
    page = await forms.at_cursor(campus_of(request).liked(user, after, forms.page_limit(request)))
    return JsonResponse(
        schemas.LikedPage([to_schema(card, user) for card in page.cards], page.next)
    )
