"""The pages of seats: hold one, confirm it, give it back, ask for a reminder; plain forms all of it."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import RedirectResponse

from fencepost.campus.api.seats import rule_in
from fencepost.campus.domain.activities import Activity
from fencepost.campus.domain.seats import Rule
from fencepost.campus.problems import Problem, invalid
from fencepost.campus.web import render as html
from fencepost.campus.web.forms import number
from fencepost.campus.web.request import Spot, Visit, by_field, enter_trusted, see

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

NOTICES: Final = {
    "held": "The seat is held for you. Confirm it before the time is over.",
    "confirmed": "The seat is yours.",
    "given-back": "The seat is free again.",
    "begun": "The activity has begun.",
    "full": "All seats are taken or held. One that nobody confirms comes free.",
    "hold-over": "The seat was not held any more. Hold one again, if one is free.",
    "over": "The time is over, and nobody confirmed: the seat was let go.",
    "reminded": "You will be reminded.",
    "not-reminded": "You will not be reminded.",
}
DAYS: Final = {0: "On the day", 1: "The day before", 2: "Two days before", 7: "A week before"}
_USUAL: Final = {"days": "1", "at": "18:00"}


async def seat(request: Request) -> Response:
    """Show an activity's seats and what the visitor has of them (GET), and change that (POST)."""
    visit = enter_trusted(request)
    activity_id = number(request.path_params["id"], "id")
    form = await visit.form() if request.method == "POST" else request.query_params
    spot = Spot.read(form)
    if visit.name is None:
        return see(request, "name-for-seat", spot=spot, anchor="sign-in")
    activity = await visit.campus.activities.get(activity_id)
    if activity is None:
        raise Problem("not-found", "There is no such activity.")
    if request.method == "POST":
        try:
            notice = await _act(visit, activity, visit.name, form)
        except Problem as problem:
            errors = by_field(problem)
            if not errors:
                raise
            return await _shown(visit, activity, spot, form, errors=errors, status=problem.status)
        return RedirectResponse(spot.seat(activity_id, notice), 303)
    return await _shown(visit, activity, spot, _USUAL, notice=form.get("notice", ""))


async def _shown(
    visit: Visit,
    activity: Activity,
    spot: Spot,
    draft: Mapping[str, str],
    *,
    notice: str = "",
    errors: Mapping[str, str] | None = None,
    status: int = 200,
) -> Response:
    desk, name = visit.campus.desk, visit.name or ""
    mine = await desk.seat(activity.id, name)
    left = (mine.until - datetime.now(UTC)).total_seconds() if mine and mine.until else 0.0
    rule = await desk.rule(activity.id, name)
    due, now = rule.due(activity.starts_at) if rule else None, datetime.now(UTC)
    return visit.reply(
        "seat.html",
        status=status,
        it=activity,
        spot=spot,
        room=await desk.room(activity.id),
        seat=mine,
        left=max(int(left), 0),
        minutes=max(round(desk.holds / 60), 1),
        due=due,
        reminded=due is not None and due <= now,
        begun=activity.starts_at <= now,
        days=DAYS,
        clock=str(html.zone()),
        draft=draft,
        errors=errors or {},
        # Whose clock ran fast hears of no end before there is one.
        notice="" if notice == "over" and mine else NOTICES.get(notice, ""),
    )


async def _act(visit: Visit, activity: Activity, name: str, form: Mapping[str, str]) -> str:
    """What was done, as the page will tell it."""
    desk, activity_id = visit.campus.desk, activity.id
    try:
        match form.get("act", ""):
            case "hold":
                await desk.hold(activity_id, name)
                return "held"
            case "confirm":
                await desk.confirm(activity_id, name)
                return "confirmed"
            case "give-back":
                await desk.give_back(activity_id, name)
                return "given-back"
            case "remind":
                await desk.set_rule(activity_id, name, _rule(activity, form))
                return "reminded"
            case "forget":
                await desk.drop_rule(activity_id, name)
                return "not-reminded"
    except Problem as problem:
        if problem.slug not in NOTICES:
            raise
        return problem.slug
    raise Problem("invalid-input", "act: must be hold, confirm, give-back, remind or forget.")


def _rule(activity: Activity, form: Mapping[str, str]) -> Rule:
    """The reminder that was asked for, by the clock of the campus; refused if its time has passed."""
    days = form.get("days", "")
    given: dict[str, Any] = {"days": int(days) if days.isdecimal() and len(days) < 3 else days}
    rule = rule_in({**given, "at": form.get("at", ""), "zone": str(html.zone())})
    if rule.due(activity.starts_at) <= datetime.now(UTC):
        raise invalid({"at": "that time has passed; choose a later one"})
    return rule


async def seats(request: Request) -> Response:
    """What the visitor has a seat or a reminder for, and what they were reminded of."""
    visit = enter_trusted(request)
    spot = Spot("/seats")
    if visit.name is None:
        return see(request, "name-for-seat", anchor="sign-in")
    now = datetime.now(UTC)
    mine = await visit.campus.desk.seats_of(visit.name)
    begins = {row.id: row.starts_at for row in mine if row.starts_at > now}
    reminded = await visit.campus.desk.notices(visit.name, 10)
    return visit.reply(
        "seats.html",
        spot=spot,
        mine=[(row, _due(row)) for row in mine],
        # Not what was said of a time that the activity has been moved from.
        reminded=[one for one in reminded if one.starts_at == begins.get(one.activity_id)],
        now=now,
    )


def _due(row: Any) -> datetime | None:
    """When the visitor will be reminded of it."""
    if row.at is None:
        return None
    return Rule(row.zone, row.days, row.at).due(row.starts_at)
