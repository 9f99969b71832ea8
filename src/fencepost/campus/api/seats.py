"""The API for seats and reminders, and for erasing their user."""

from datetime import UTC, datetime
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.api import schemas
from fencepost.campus.api.operations import BAD_BODY, Api, JsonResponse, Success
from fencepost.campus.web.forms import page_limit, path_id, path_user, read_json, reminder_rule
from fencepost.campus.web.request import campus_of

api: Final = Api()
_SEAT: Final = "/api/activities/{id}/seats/{user}"
_REMINDER: Final = "/api/activities/{id}/reminders/{user}"
_FAILS: Final = ("invalid-input", "outcome-unknown", "database-unavailable")
_RULE: Final = ("Europe/Berlin", 1, "18:00")
_DUE: Final = datetime(2026, 2, 28, 17, tzinfo=UTC)
_NOTICE: Final = schemas.Notice(12, "Chess evening", datetime(2026, 3, 1, 17, 30, tzinfo=UTC), _DUE)
_CANCELLED: Final = schemas.Cancellation(12, _NOTICE.title, _NOTICE.starts_at)


@api.operation(
    "GET",
    "/api/activities/{id}/seats",
    Success(200, "The current counts.", schemas.Room(capacity=32, held=3, taken=20, free=9)),
    fails=("not-found", *_FAILS),
)
async def list_seats(request: Request) -> Response:
    """Count free, held and confirmed seats."""
    counts = await campus_of(request).reservations.occupancy(path_id(request))
    return JsonResponse(schemas.Room(counts.capacity, counts.held, counts.taken, counts.free))


@api.operation(
    "PUT",
    _SEAT,
    Success(200, "The user's seat.", schemas.Seat("held", _DUE)),
    fails=("not-found", "begun", "full", *_FAILS),
)
async def hold_seat(request: Request) -> Response:
    """Hold a seat (idempotent; a repeat does not extend the hold)."""
    seat = await campus_of(request).reservations.hold(path_id(request), path_user(request))
    return JsonResponse(schemas.Seat(seat.state, seat.until))


@api.operation(
    "PUT",
    _SEAT + "/confirmation",
    Success(200, "The confirmed seat.", schemas.Seat("taken", None)),
    fails=("hold-over", *_FAILS),
)
async def confirm_seat(request: Request) -> Response:
    """Confirm a held seat (idempotent)."""
    seat = await campus_of(request).reservations.confirm(path_id(request), path_user(request))
    return JsonResponse(schemas.Seat(seat.state, seat.until))


@api.operation("DELETE", _SEAT, Success(204, "The user has no seat.", media=""), fails=_FAILS)
async def give_seat_back(request: Request) -> Response:
    """Cancel a held or confirmed seat (idempotent)."""
    await campus_of(request).reservations.cancel(path_id(request), path_user(request))
    return Response(status_code=204)


@api.operation(
    "PUT",
    _REMINDER,
    Success(200, "The reminder and its due time.", schemas.Reminder(*_RULE, _DUE)),
    body=schemas.NewReminder(*_RULE),
    fails=(*BAD_BODY, "not-found", "begun", *_FAILS),
)
async def remind_user(request: Request) -> Response:
    """Set a reminder, which follows the activity if it is rescheduled (idempotent)."""
    activity_id, user = path_id(request), path_user(request)
    rule = reminder_rule(await read_json(request))
    due = await campus_of(request).reservations.set_rule(activity_id, user, rule)
    return JsonResponse(schemas.Reminder(rule.zone, rule.days, rule.at, due))


@api.operation(
    "DELETE", _REMINDER, Success(204, "The user has no reminder.", media=""), fails=_FAILS
)
async def remind_no_more(request: Request) -> Response:
    """Cancel a reminder (idempotent)."""
    await campus_of(request).reservations.drop_rule(path_id(request), path_user(request))
    return Response(status_code=204)


@api.operation(
    "GET",
    "/api/users/{user}/notices",
    Success(200, "The latest reminders.", schemas.Notices([_NOTICE])),
    query=("limit",),
    fails=_FAILS,
)
async def list_notices(request: Request) -> Response:
    """List the reminders delivered to a user, newest first."""
    rows = await campus_of(request).reservations.notices(path_user(request), page_limit(request))
    items = [schemas.Notice(row.activity_id, row.title, row.starts_at, row.sent_at) for row in rows]
    return JsonResponse(schemas.Notices(items))


@api.operation(
    "GET",
    "/api/users/{user}/cancellations",
    Success(
        200, "The notices that the user has not dismissed.", schemas.Cancellations([_CANCELLED])
    ),
    query=("limit",),
    fails=_FAILS,
)
async def list_cancellations(request: Request) -> Response:
    """List the deleted activities for which a user had a seat, soonest first."""
    bookings = campus_of(request).reservations.bookings
    rows = await bookings.cancellations(path_user(request), page_limit(request))
    items = [schemas.Cancellation(row.activity_id, row.title, row.starts_at) for row in rows]
    return JsonResponse(schemas.Cancellations(items))


@api.operation(
    "DELETE",
    "/api/users/{user}",
    Success(204, "The user is erased, or was unknown. Activities and a block stay.", media=""),
    fails=("invalid-input", "outcome-unknown"),
)
async def erase_user(request: Request) -> Response:
    """Erase a user's likes, seats, reminders, notices, name and authorship (idempotent)."""
    await campus_of(request).erase(path_user(request))
    return Response(status_code=204)
