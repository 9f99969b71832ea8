"""The API for seats and reminders, and for erasing their user."""

from datetime import UTC, datetime
from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.api import schemas
from fencepost.campus.api.operations import BAD_BODY, JsonResponse, Operation, Success
from fencepost.campus.web.forms import page_limit, path_id, path_user, read_json, reminder_rule
from fencepost.campus.web.request import campus_of


async def list_seats(request: Request) -> Response:
    counts = await campus_of(request).reservations.occupancy(path_id(request))
    return JsonResponse(schemas.Room(counts.capacity, counts.held, counts.taken, counts.free))


async def hold_seat(request: Request) -> Response:
    seat = await campus_of(request).reservations.hold(path_id(request), path_user(request))
    return JsonResponse(schemas.Seat(seat.state, seat.until))


async def confirm_seat(request: Request) -> Response:
    seat = await campus_of(request).reservations.confirm(path_id(request), path_user(request))
    return JsonResponse(schemas.Seat(seat.state, seat.until))


async def give_seat_back(request: Request) -> Response:
    await campus_of(request).reservations.cancel(path_id(request), path_user(request))
    return Response(status_code=204)


async def remind_user(request: Request) -> Response:
    activity_id, user = path_id(request), path_user(request)
    rule = reminder_rule(await read_json(request))
    due = await campus_of(request).reservations.set_rule(activity_id, user, rule)
    return JsonResponse(schemas.Reminder(rule.zone, rule.days, rule.at, due))


async def remind_no_more(request: Request) -> Response:
    await campus_of(request).reservations.drop_rule(path_id(request), path_user(request))
    return Response(status_code=204)


async def list_notices(request: Request) -> Response:
    rows = await campus_of(request).reservations.notices(path_user(request), page_limit(request))
    return JsonResponse(schemas.Notices([schemas.Notice(*row) for row in rows]))


async def list_cancellations(request: Request) -> Response:
    bookings = campus_of(request).reservations.bookings
    rows = await bookings.cancellations(path_user(request), page_limit(request))
    items = [schemas.Cancellation(row.activity_id, row.title, row.starts_at) for row in rows]
    return JsonResponse(schemas.Cancellations(items))


async def erase_user(request: Request) -> Response:
    await campus_of(request).erase(path_user(request))
    return Response(status_code=204)


_SEAT: Final = "/api/activities/{id}/seats/{user}"
_REMINDER: Final = "/api/activities/{id}/reminders/{user}"
_FAILS: Final = ("invalid-input", "outcome-unknown", "database-unavailable")
_RULE: Final = ("Europe/Berlin", 1, "18:00")
_DUE: Final = datetime(2026, 2, 28, 17, tzinfo=UTC)
_NOTICE: Final = schemas.Notice(12, "Chess evening", datetime(2026, 3, 1, 17, 30, tzinfo=UTC), _DUE)
_CANCELLED: Final = schemas.Cancellation(12, _NOTICE.title, _NOTICE.starts_at)

OPERATIONS: Final = [
    Operation(
        "GET",
        "/api/activities/{id}/seats",
        list_seats,
        "Count free, held and confirmed seats",
        Success(200, "The current counts.", schemas.Room(capacity=32, held=3, taken=20, free=9)),
        fails=("not-found", *_FAILS),
    ),
    Operation(
        "PUT",
        _SEAT,
        hold_seat,
        "Hold a seat (idempotent; a repeat does not extend the hold)",
        Success(200, "The user's seat.", schemas.Seat("held", _DUE)),
        fails=("not-found", "begun", "full", *_FAILS),
    ),
    Operation(
        "DELETE",
        _SEAT,
        give_seat_back,
        "Cancel a held or confirmed seat (idempotent)",
        Success(204, "The user has no seat.", media=""),
        fails=_FAILS,
    ),
    Operation(
        "PUT",
        _SEAT + "/confirmation",
        confirm_seat,
        "Confirm a held seat (idempotent)",
        Success(200, "The confirmed seat.", schemas.Seat("taken", None)),
        fails=("hold-over", *_FAILS),
    ),
    Operation(
        "PUT",
        _REMINDER,
        remind_user,
        "Set a reminder, which follows the activity if it is rescheduled (idempotent)",
        Success(200, "The reminder and its due time.", schemas.Reminder(*_RULE, _DUE)),
        body=schemas.NewReminder(*_RULE),
        fails=(*BAD_BODY, "not-found", "begun", *_FAILS),
    ),
    Operation(
        "DELETE",
        _REMINDER,
        remind_no_more,
        "Cancel a reminder (idempotent)",
        Success(204, "The user has no reminder.", media=""),
        fails=_FAILS,
    ),
    Operation(
        "GET",
        "/api/users/{user}/notices",
        list_notices,
        "List the reminders delivered to a user, newest first",
        Success(200, "The latest reminders.", schemas.Notices([_NOTICE])),
        query=("limit",),
        fails=_FAILS,
    ),
    Operation(
        "GET",
        "/api/users/{user}/cancellations",
        list_cancellations,
        "List the deleted activities for which a user had a seat, soonest first",
        Success(
            200, "The notices that the user has not dismissed.", schemas.Cancellations([_CANCELLED])
        ),
        query=("limit",),
        fails=_FAILS,
    ),
    Operation(
        "DELETE",
        "/api/users/{user}",
        erase_user,
        "Erase a user's likes, seats, reminders, notices, name and authorship (idempotent)",
        Success(204, "The user is erased, or was unknown. Activities and a block stay.", media=""),
        fails=("invalid-input", "outcome-unknown"),
    ),
]
