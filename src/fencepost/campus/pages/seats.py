"""The pages for seats and reminders."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.domain.activities import Activity
from fencepost.campus.domain.bookings import Member
from fencepost.campus.domain.seats import HELD, TAKEN, ReminderRule
from fencepost.campus.problems import Problem, invalid
from fencepost.campus.web import forms, notices, render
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
    return await _render(
        visit, activity, position, _DEFAULT_REMINDER, notice=notices.requested(request)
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
    reservations = visit.campus.reservations
    name = visit.name or ""
    own_seat = await reservations.seat(activity.id, name)
    now = datetime.now(UTC)
    left = (own_seat.until - now).total_seconds() if own_seat and own_seat.until else 0.0
    rule = await reservations.rule(activity.id, name)
    due = rule.due(activity.starts_at) if rule else None
    occupancy = await reservations.occupancy(activity.id)
    # Another request may have made the notice untrue since the redirect.
    is_true = {
        "held": own_seat is not None and own_seat.state == HELD and left >= 1,
        "confirmed": own_seat is not None and own_seat.state == TAKEN,
        "given-back": own_seat is None and occupancy.free > 0,
        "begun": activity.starts_at <= now,
        "full": own_seat is None and not occupancy.free,
        "hold-over": own_seat is None,
        "over": own_seat is None,
        "reminded": due is not None and due > now,
        "not-reminded": due is None,
    }
    member = await reservations.bookings.member(name, cached=False) or Member()
    holders = []
    if visit.may_edit(activity):
        start = visit.request.query_params.get("start", "")
        holders = await reservations.bookings.holders(
            activity.id, start and forms.user_name(start, "start"), HOLDERS_PER_PAGE + 1
        )
    return visit.reply(
        "seat.html",
        cancelled=member.cancelled,
        changed=member.changed,
        holders=holders[:HOLDERS_PER_PAGE],
        next_holder=holders[-1].user_id if len(holders) > HOLDERS_PER_PAGE else None,
        status=status,
        activity=activity,
        position=position,
        occupancy=occupancy,
        seat=own_seat,
        left=max(int(left), 0),
        minutes=max(round(reservations.hold_seconds / 60), 1),
        due=due,
        reminded=due is not None and due <= now,
        begun=activity.starts_at <= now,
        days=DAYS,
        clock=str(render.zone()),
        draft=draft,
        errors=errors or {},
        asks=notice == "ask",
        notice=NOTICES[notice] if is_true.get(notice) else "",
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


async def seats(request: Request) -> Response:
    """List the visitor's seats, pending reminders and delivered reminders."""
    visit = Visit.require(request)
    position = ListPosition("/seats")
    if visit.name is None:
        return visit.ask_for_name("name-for-seat")
    now = datetime.now(UTC)
    reserved = await visit.campus.reservations.seats_of(visit.name)
    begins = {row.id: row.starts_at for row in reserved if row.starts_at > now}
    reminded = await visit.campus.reservations.notices(visit.name, 10)
    return visit.reply(
        "seats.html",
        position=position,
        reserved=[(row, _due(row)) for row in reserved],
        # Hide reminders about a start time that has since changed.
        reminded=[
            notice for notice in reminded if notice.starts_at == begins.get(notice.activity_id)
        ],
        cancelled=await visit.campus.reservations.bookings.cancellations(visit.name),
        changed=await visit.campus.reservations.bookings.changes(visit.name),
        now=now,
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


def _due(row: Any) -> datetime | None:
    """Return when the row's reminder is due, if it has one."""
    if row.at is None:
        return None
    return ReminderRule(row.zone, row.days, row.at).due(row.starts_at)
