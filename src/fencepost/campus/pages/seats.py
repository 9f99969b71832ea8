"""The pages for seats and reminders."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.domain.activities import Activity
from fencepost.campus.domain.bookings import Member
from fencepost.campus.domain.seats import TAKEN, Occupancy, ReminderNotice, ReminderRule, Seat
from fencepost.campus.pages import board
from fencepost.campus.problems import Problem, invalid
from fencepost.campus.web import forms, fragments, notices, render
from fencepost.campus.web.request import ListPosition, Visit, redirect

NOTICES: Final = {
    "held": "The seat is held for you. Confirm it before the hold expires.",
    "confirmed": "The seat is yours.",
    "given-back": "The seat is free again.",
    "begun": "The activity has started.",
    "full": "All seats are taken or held. Unconfirmed seats are released after a while.",
    "hold-over": "Your hold has expired. Hold another seat if one is free.",
    "over": "Your hold expired, so the seat was released.",
    "reminded": "You will be reminded.",
    "not-reminded": "You will not be reminded.",
}
DAYS: Final = {0: "On the day", 1: "The day before", 2: "Two days before", 7: "A week before"}
HOLDERS_PER_PAGE = 200
_DEFAULT_REMINDER: Final = {"days": "1", "at": "18:00"}


async def seat(request: Request) -> Response:
    """Show the visitor's seat and reminder for an activity (GET), or change them (POST)."""
    visit = Visit.require(request)
    activity_id = forms.path_id(request)
    form = await visit.form() if request.method == "POST" else request.query_params
    position = ListPosition.read(form)
    if visit.name is None:
        return visit.ask_for_name("name-for-seat", position)
    activity = await visit.campus.activities.require(activity_id)
    if request.method == "POST":
        try:
            notice = await _act(visit, activity, visit.name, form)
        except Problem as problem:
            errors = problem.by_field()
            if not errors:
                raise
            return await _render(
                visit, activity, position, form, errors=errors, status=problem.status
            )
        return redirect(request, position.seat(activity_id, notice))
    # An open page that fetches itself again keeps its notice, whose cookie has been used up.
    notice = form.get("notice", "") if render.is_htmx(request) else notices.requested(request)
    return await _render(visit, activity, position, _DEFAULT_REMINDER | dict(form), notice=notice)


def reminder_choice(form: Mapping[str, str]) -> dict[str, str]:
    """Return the fields of a reminder that the visitor has changed."""
    default = _DEFAULT_REMINDER
    return {name: form[name] for name in default if form.get(name, default[name]) != default[name]}


@dataclass(frozen=True)
class SeatPage:
    """What the seats page shows of an activity's seats and of the visitor.

    Attributes:
        left: The seconds that remain of the visitor's hold.
        due: When the visitor's reminder is due, if there is one.
        start: The number of bookings on earlier pages of the organiser's list.
        version: Changes with anything that the page shows, except for the countdown.
    """

    member: Member
    occupancy: Occupancy
    seat: Seat | None
    left: int
    due: datetime | None
    reminded: bool
    begun: bool
    start: int
    version: str


async def read_seat_page(visit: Visit, name: str, activity: Activity, *, cached: bool) -> SeatPage:
    """Read the seats page of an activity for the visitor ``name``."""
    bookings = visit.campus.reservations.bookings
    start_text = visit.request.query_params.get("start")
    start = forms.number(start_text, "start", forms.CAPACITY_MAX) if start_text else 0
    member = await bookings.require_member(name, cached=cached)
    counts = await bookings.held_and_taken(activity.id, cached=cached)
    holders = None
    if visit.may_edit(activity):
        limit = HOLDERS_PER_PAGE + 1
        holders = await bookings.holders_checksum(activity.id, start, limit, cached=cached)
    now = datetime.now(UTC)
    seat = {item: Seat(state, until) for item, state, until in member.seats}.get(activity.id)
    left = max(int((seat.until - now).total_seconds()), 0) if seat and seat.until else 0
    due = member.reminders.get(activity.id)
    reminded = due is not None and due <= now
    own = (seat, left > 0, due, reminded, member.cancelled, member.changed)
    return SeatPage(
        member=member,
        occupancy=Occupancy(activity.capacity, *counts),
        seat=seat,
        left=left,
        due=due,
        reminded=reminded,
        begun=activity.starts_at <= now,
        start=start,
        version=fragments.activity_version(
            activity, render.timing_of(activity), counts, holders, own
        ),
    )


async def _render(
    visit: Visit,
    activity: Activity,
    position: ListPosition,
    draft: Mapping[str, str],
    *,
    notice: str = "",
    errors: Mapping[str, str] | None = None,
    status: int = 200,
) -> Response:
    reservations, query = visit.campus.reservations, visit.request.query_params
    # After each booking, every open page fetches itself again, so those share the caches.
    is_update = render.is_htmx(visit.request)
    page = await read_seat_page(visit, visit.name or "", activity, cached=is_update)
    own_seat, free = page.seat, page.occupancy.free
    if is_update and own_seat is None and "until" in query:  # The open page has shown a hold.
        has_expired = forms.number(query["until"], "until") <= time.time()
        notice = "over" if has_expired else notice
    # Another request may have made the notice untrue since the redirect.
    is_true = {
        "held": page.left > 0,
        "confirmed": own_seat is not None and own_seat.state == TAKEN,
        "ask": own_seat is not None and own_seat.state == TAKEN,
        "given-back": own_seat is None and free > 0,
        "begun": page.begun,
        "full": own_seat is None and not free,
        "hold-over": own_seat is None,
        "over": own_seat is None,
        "reminded": page.due is not None and not page.reminded,
        "not-reminded": page.due is None,
    }
    notice = notice if is_true.get(notice) else ""
    holders = []
    if visit.may_edit(activity):
        holders = await reservations.bookings.holders(activity.id, page.start, HOLDERS_PER_PAGE + 1)
    until = str(int(own_seat.until.timestamp())) if own_seat and own_seat.until else ""
    return visit.reply(
        "seat.html",
        **vars(page),
        source=position.seat(activity.id, notice, start=query.get("start", ""), until=until),
        holders=holders[:HOLDERS_PER_PAGE],
        next_start=page.start + HOLDERS_PER_PAGE if len(holders) > HOLDERS_PER_PAGE else None,
        pseudonym=visit.campus.sessions.pseudonym,
        has_calendar=board.has_calendar(),
        status=status,
        activity=activity,
        position=position,
        minutes=max(round(reservations.hold_seconds / 60), 1),
        days=DAYS,
        clock=str(render.zone()),
        draft=draft,
        errors=errors or {},
        asks=notice == "ask",
        notice=NOTICES.get(notice, ""),
    )


async def _act(visit: Visit, activity: Activity, name: str, form: Mapping[str, str]) -> str:
    """Perform the form's action and return the key of the notice to show."""
    reservations, activity_id = visit.campus.reservations, activity.id
    try:
        match form.get("act", ""):
            case "hold":
                await reservations.hold(activity_id, name)
                if identity := visit.session.identity:
                    await reservations.bookings.record_name(name, identity.display_name)
                return "held"
            case "confirm":
                await reservations.confirm(activity_id, name)
                return "confirmed"
            case "give-back":
                own_seat = await reservations.seat(activity_id, name)
                if own_seat and own_seat.state == TAKEN and "sure" not in form:
                    return "ask"
                await reservations.cancel(activity_id, name)
                return "given-back"
            case "remind":
                await reservations.set_rule(activity_id, name, _rule(activity, form))
                return "reminded"
            case "forget":
                await reservations.drop_rule(activity_id, name)
                return "not-reminded"
    except Problem as problem:
        if problem.slug not in NOTICES:
            raise
        return problem.slug
    raise Problem("invalid-input", "act: must be hold, confirm, give-back, remind or forget.")


def _rule(activity: Activity, form: Mapping[str, str]) -> ReminderRule:
    """Read a reminder in the campus's time zone from the form. It must be in the future."""
    days = form.get("days", "")
    fields: dict[str, Any] = {"days": int(days) if days.isdecimal() and len(days) < 3 else days}
    rule = forms.reminder_rule({**fields, "at": form.get("at", ""), "zone": str(render.zone())})
    if rule.due(activity.starts_at) <= datetime.now(UTC):
        raise invalid({"at": "that time has passed; choose a later one"})
    day = activity.starts_at.astimezone(render.zone()).date() - timedelta(days=rule.days)
    if render.is_skipped(f"{day}T{rule.at}"):
        raise invalid({"at": forms.SKIPPED_TIME})
    return rule


@dataclass(frozen=True)
class MySeats:
    """What "My seats" shows. ``expired`` has the activities whose hold has run out."""

    member: Member
    reminded: list[ReminderNotice]
    expired: list[int]
    version: str


async def read_my_seats(visit: Visit, name: str, *, cached: bool) -> MySeats:
    """Read the seats and reminders of the visitor ``name``."""
    member = await visit.campus.reservations.bookings.require_member(name, cached=cached)
    now = datetime.now(UTC)
    begins = {each.id: each.starts_at for each in member.listed if each.starts_at > now}
    # Hide reminders about a start time that has since changed.
    reminded = [each for each in member.reminded if each.starts_at == begins.get(each.activity_id)]
    expired = [each.id for each in member.listed if each.until and each.until <= now]
    timings = [render.timing_of(each) for each in member.listed]
    return MySeats(member, reminded, expired, fragments.version(member, expired, timings))


async def seats(request: Request) -> Response:
    """List the visitor's seats, pending reminders and delivered reminders."""
    visit = Visit.require(request)
    if visit.name is None:
        return visit.ask_for_name("name-for-seat")
    page = await read_my_seats(visit, visit.name, cached=render.is_htmx(request))
    return visit.reply(
        "seats.html",
        **vars(page),
        position=ListPosition("/seats"),
        has_calendar=board.has_calendar(),
    )


async def dismiss(request: Request) -> Response:
    """Remove the visitor's notice about a changed or deleted activity."""
    visit = Visit.require(request)
    form = await visit.form()
    position = ListPosition.read(form)
    if visit.name is not None:
        change_id = forms.optional_text(form, "change")
        await visit.campus.reservations.bookings.dismiss(
            forms.path_id(request), visit.name, change_id
        )
    return redirect(request, position.url())
