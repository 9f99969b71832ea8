"""The board, and the pages that show and change its activities.

They work with plain forms and links, and htmx submits the same forms in place.

A like form sends the desired state (``liked=1`` or ``0``) and never a toggle, so a double click, a
retry or a stale page does no harm.
"""

import asyncio
import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache, partial
from importlib.util import find_spec
from typing import Any, Final

from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.api.monitoring import hot_report
from fencepost.campus.domain.activities import TIMES, Activity, EditConflict, ScheduleCursor, digest
from fencepost.campus.domain.bookings import Member
from fencepost.campus.problems import KINDS, Problem, invalid, to_problem
from fencepost.campus.service import Card, Page
from fencepost.campus.web import forms, fragments, notices, render
from fencepost.campus.web.paths import local_page, root, route_path
from fencepost.campus.web.render import CardFacts
from fencepost.campus.web.request import BOARD, ListPosition, Visit, redirect
from fencepost.errors import FencepostError, UnknownItem
from fencepost.likes import LikeStatus

_CONFLICT: Final = "this has meanwhile been changed to “{}”. Save again to replace it with yours"
_PUBLIC_PAGE: Final = re.compile(r"/(activities/\d+)?([?#]|$)")
_ACTIVITY_IN_ADDRESS: Final = re.compile(r"(?:^/activities/|#activity-|#heart-)([0-9]+)")
_INTEGER: Final = re.compile(r"[0-9]{1,18}")
_TABS_AND_BREAKS: Final = re.compile(r"[\t\n\v\f\r\x85\u2028\u2029]+")
PAGE_SIZE: Final = 10
_CARDS_MAX: Final = 1000  # The longest list that an update returns.
SIGN_IN_REASONS: Final = {  # These appear in the form, because a phone scrolls past the notices.
    "sign-in-first": "Sign in to open that page.",
    "name-first": "Sign in to like an activity.",
    "name-to-edit": "Sign in to edit an activity.",
    "name-for-seat": "Sign in to reserve a seat.",
    "name-to-delete": "Sign in to delete an activity.",
}


async def _feed(visit: Visit, position: ListPosition, limit: int) -> Page:
    """Return cards of the board or of the visitor's likes, or a single activity."""
    if position.activity_id:
        return await visit.campus.single(position.activity_id, visit.name)
    if position.path == "/":
        return await visit.campus.page(
            visit.name, position.board_cursor(), limit, position.search, guest=visit.guest
        )
    if visit.name is None:
        return Page([], None)
    return await forms.at_cursor(visit.campus.liked(visit.name, position.after or None, limit))


def loaded_length(request: Request) -> int:
    """Return how many cards an open list has asked for, including those of "Load more"."""
    pages = forms.number(request.query_params.get("pages", "1"), "pages")
    return min(pages * PAGE_SIZE, _CARDS_MAX)


async def _updated_feed(visit: Visit, position: ListPosition) -> Page:
    """Return the current cards of an open list. It loses a card only if the activity is deleted."""
    feed = await _feed(visit, position, loaded_length(visit.request))
    texts = visit.request.query_params.getlist("shown")[:_CARDS_MAX]
    shown = list(dict.fromkeys(forms.number(text, "shown") for text in texts))
    listed = {card.activity.id for card in feed.cards}
    unlisted = [item for item in shown if item not in listed]
    if not unlisted:
        return feed
    kept = await visit.campus.by_ids(unlisted, visit.name)
    cards = {card.activity.id: card for card in (*feed.cards, *kept.cards)}
    if position.path == "/":
        cursor = position.board_cursor()
        order = sorted(cards, key=lambda item: cursor.rank(cards[item].activity))
    else:
        existing = [item for item in shown if item in cards]
        order = _in_place([card.activity.id for card in feed.cards], existing)
    return Page([cards[item] for item in order], feed.next, feed.outage or kept.outage)


def _in_place(listed: list[int], shown: list[int]) -> list[int]:
    """Return ``listed``, with each further id of ``shown`` after the one that it follows there."""
    order = list(listed)
    place = 0
    for item in shown:
        if item not in order:
            order.insert(place, item)
        place = order.index(item) + 1
    return order


@dataclass(frozen=True)
class SeatsOnCards:
    """What a list shows of the seats, and of the visitor's notices and block.

    ``version`` covers the notices. It is empty if SQL has not answered, so that something is missing.
    """

    facts: dict[int, CardFacts]
    member: Member
    version: str


async def read_seats(visit: Visit, activities: list[Activity], *, cached: bool) -> SeatsOnCards:
    """Read all that a list shows besides its activities and their likes."""
    bookings, name = visit.campus.reservations.bookings, visit.name if visit.may_read else None
    reserved, member = await asyncio.gather(
        bookings.counts([activity.id for activity in activities], cached=cached),
        bookings.member(name, cached=cached),
    )
    is_complete = bool(reserved or not activities) and bool(member or not name)
    member = member or Member()
    now = datetime.now(UTC)
    own = {item: state for item, state, until in member.seats if until is None or until > now}
    is_blocked = member.is_blocked and visit.verified_name is not None
    facts = {}
    for activity in activities:
        timing = render.timing_of(activity)
        free = None
        if activity.id in reserved and not timing.has_begun:
            free = max(activity.capacity - reserved[activity.id], 0)
        editable = visit.may_edit(activity)
        facts[activity.id] = CardFacts(timing, free, own.get(activity.id), editable, is_blocked)
    version = fragments.version(member.cancelled, member.changed) if is_complete else ""
    return SeatsOnCards(facts, member, version)


async def _seats_of(visit: Visit, feed: Page) -> dict[str, Any]:
    activities = [card.activity for card in feed.cards]
    return vars(await read_seats(visit, activities, cached=feed.outage is None))


async def render_board(
    visit: Visit,
    *,
    position: ListPosition = BOARD,
    reason: str = "",
    next_page: str = "",
    **reply: Any,
) -> Response:
    """Render a whole page.

    ``reason`` is why the visitor should sign in, and ``next_page`` is where that leads. ``reply`` has
    the ``status``, ``draft``, ``errors`` and ``problem`` of a rejected form.
    """
    reply = {"draft": {}, "errors": {}} | reply
    may_read = visit.may_read
    if not may_read:
        feed = Page([], None)
    elif render.is_htmx(visit.request) and not visit.guest:
        feed = await _updated_feed(visit, position)
    else:
        feed = await _feed(visit, position, PAGE_SIZE)
    template = "board.html" if position.path == "/" else "likes.html"
    if position.activity_id:
        template = "activity.html" if may_read else "board.html"
    next_page = local_page(next_page or ("" if position == BOARD else position.url()))
    # A notice at the top of a list would be out of view, or would have to cover the card.
    noted = None if position.activity_id else notices.card_of(visit.request)
    return visit.reply(
        template,
        noted_card=noted if any(card.activity.id == noted for card in feed.cards) else None,
        feed=feed,
        has_calendar=has_calendar(),
        next_page=next_page,
        public_page=_public_page(next_page),
        position=position,
        reason=reason,
        **await _seats_of(visit, feed) | reply,
    )


def _public_page(next_page: str) -> str:
    """Return the page that a guest can read instead of ``next_page``."""
    if _PUBLIC_PAGE.match(next_page):
        return next_page
    activity = _ACTIVITY_IN_ADDRESS.search(next_page)
    return f"/activities/{activity[1]}" if activity else "/"


async def home(request: Request) -> Response:
    """Show the board or the visitor's likes."""
    position = ListPosition.read(request.query_params, route_path(request.scope))
    next_page = request.query_params.get("next")  # A guest asks for the sign-in form with it.
    visit = Visit.load(request, public=position.path == "/" and next_page is None)
    if next_page and visit.name and visit.may_read:
        # Another tab has signed in, or somebody has shared this address.
        return redirect(request, local_page(next_page) or "/", with_notice=False)
    return await _show(visit, position)


async def activity_page(request: Request) -> Response:
    """Show one activity, as a list of one card."""
    visit = Visit.require(request, public=True)
    position = ListPosition.of_activity(route_path(request.scope))
    if position is None:
        raise Problem("not-found", "There is no such activity.")
    return await _show(visit, position)


async def _show(visit: Visit, position: ListPosition) -> Response:
    query = visit.request.query_params
    reason = SIGN_IN_REASONS.get(query.get("notice", ""), "")
    return await render_board(
        visit, position=position, reason=reason, next_page=query.get("next", "")
    )


async def more(request: Request) -> Response:
    """Return the next cards as a fragment, for the "Load more" button."""
    path = route_path(request.scope).removesuffix("more").rstrip("/") or "/"
    visit = Visit.require(request, public=path == "/")
    position = ListPosition.read(request.query_params, path)
    feed = await _feed(visit, position, PAGE_SIZE)
    return visit.reply("_cards.html", feed=feed, position=position, **await _seats_of(visit, feed))


async def show_gone(visit: Visit) -> Response:
    """Show that an activity does not exist, with the visitor's notice of its deletion."""
    bookings, activity_id = visit.campus.reservations.bookings, visit.request.path_params["id"]
    member = await bookings.member(visit.name, cached=False) or Member()
    cancelled = [each for each in member.cancelled if str(each.activity_id) == activity_id]
    return visit.reply("gone.html", status=404, member=Member(cancelled=cancelled))


async def like(request: Request) -> Response:
    visit = Visit.require(request)
    form = await visit.form()
    activity_id = forms.path_id(request)
    position = ListPosition.read(form)
    if visit.name is None:
        card_url = position.url(anchor=f"heart-{activity_id}")
        return visit.ask_for_name("name-first", position, next_page=card_url)
    if form.get("liked") not in ("0", "1"):
        raise Problem("invalid-input", "liked: must be 0 or 1.")
    try:
        result = await visit.campus.like(activity_id, visit.name, liked=form["liked"] == "1")
    except FencepostError as error:
        if not render.is_htmx(request):
            raise
        return await _failed_like(visit, activity_id, to_problem(error))
    if not render.is_htmx(request):
        return redirect(request, position.url(anchor=f"activity-{activity_id}"))
    status = LikeStatus(result.liked, result.count)
    activity = await visit.campus.activities.require(activity_id)
    return visit.reply("_updates.html", cards=[Card(activity, status)], gone=[], position=position)


async def _failed_like(visit: Visit, activity_id: int, problem: Problem) -> Response:
    """Show a notice and mark the button unknown until the next poll, or remove a deleted card."""
    existing = await visit.campus.activities.get_uncached([activity_id])
    cards = [Card(item, None) for item in existing.values()]
    gone = [] if cards else [activity_id]
    response = visit.reply(
        "_failed.html", status=problem.status, problem=problem, cards=cards, gone=gone
    )
    response.headers.update({**problem.headers, **render.AS_NOTICE})
    return response


async def create(request: Request) -> Response:
    visit = Visit.require(request)
    form = await visit.unchecked_form()
    draft, body = read_activity_form(form)
    # The same activity from the same person is a repeat, also from a page that Back has reloaded.
    request_id = hashlib.sha256(repr((visit.name or visit.session.key, body)).encode()).hexdigest()
    organiser = visit.verified_name
    try:
        visit.campus.sessions.check_csrf(visit.session, form.get("csrf", ""))
        await require_unblocked(visit)
        require_existing_times(draft)
        activity = await visit.campus.create(forms.new_activity(body), request_id, organiser)
    except Problem as problem:
        return await render_board(
            visit, status=problem.status, draft=draft, errors=problem.by_field(), problem=problem
        )
    if organiser and (identity := visit.session.identity):
        bookings = visit.campus.reservations.bookings
        await bookings.record_name(organiser, identity.display_name, posted=activity.id)
    notice = "created-past" if activity.starts_at < datetime.now(UTC) else "created"
    return await redirect_to_activity(visit, activity, notice)


async def redirect_to_activity(
    visit: Visit, activity: Activity, notice: str, position: ListPosition = BOARD
) -> Response:
    """Redirect to ``position``, or to a later page of the board if the activity is not on it."""
    if position.path == "/":
        listed: list[Activity] = []
        with suppress(SQLAlchemyError):  # The activity is saved, so the request must not fail.
            table = visit.campus.activities.table
            listed, _ = await run_in_threadpool(
                table.page, position.board_cursor(), PAGE_SIZE, position.search
            )
        if all(other.id != activity.id for other in listed):
            top = ScheduleCursor(datetime.now(UTC))
            cursor = top.at(activity.id, activity.starts_at, activity.ends_at)
            position = ListPosition("/", str(cursor))
    return redirect(visit.request, position.url(notice, anchor=f"activity-{activity.id}"))


async def explain(request: Request) -> Response:
    """Show the description of a problem type."""
    slug = request.path_params["slug"]
    if slug not in KINDS:
        raise Problem("not-found", "There is no such problem.")
    return render.page(request, "explain.html", slug=slug, kind=KINDS[slug])


async def edit(request: Request) -> Response:
    """Show the edit form (GET) or save it (POST). A form that cannot be saved keeps its text."""
    visit = Visit.require(request)
    activity_id = forms.path_id(request)
    is_post = request.method == "POST"
    form = await visit.unchecked_form() if is_post else request.query_params
    position = ListPosition.read(form)
    if visit.name is None:
        return visit.ask_for_name("name-to-edit", position)
    draft, body = read_activity_form(_with_moved_end(form)) if is_post else ({}, {})
    shown = {name: form[f"shown_{name}"] for name in forms.FIELDS if f"shown_{name}" in form}
    show_form = partial(
        visit.reply,
        "edit.html",
        id=activity_id,
        position=position,
        draft=draft,
        shown=shown,
        typed_end=_has_typed_end(form),
    )
    try:
        activity = await _editable(visit, activity_id)
        await require_unblocked(visit)
        if not is_post:
            shown |= {name: digest(getattr(activity, name)) for name in forms.FIELDS}
            return show_form(draft=_form_values(activity))
        visit.campus.sessions.check_csrf(visit.session, form.get("csrf", ""))
        require_existing_times(draft)
        for name in TIMES:
            if body.get(name) and draft[name] == _form_values(activity)[name]:
                # Keep the seconds, which the form omits.
                body[name] = getattr(activity, name).isoformat()
        activity = await visit.campus.change(activity_id, forms.replacement(body), shown)
    except UnknownItem:
        return show_form(status=404, is_deleted=True)
    except EditConflict as conflict:
        current = {**conflict.stored, **conflict.unedited}
        theirs = _form_values(replace(activity, **current))
        # The form now shows exactly what saving it again will store.
        draft |= {name: theirs[name] for name in conflict.unedited}
        shown |= {name: digest(value) for name, value in current.items()}
        theirs |= {name: theirs[name].replace("T", " ") for name in TIMES}
        errors = {name: _CONFLICT.format(theirs[name]) for name in conflict.stored}
        return show_form(status=409, errors=errors)
    except Problem as problem:
        if not is_post or problem.status >= 500:  # That page offers to send the form again.
            raise
        return show_form(status=problem.status, errors=problem.by_field(), problem=problem)
    has_moved = digest(activity.starts_at) != shown.get("starts_at")
    notice = "changed-past" if has_moved and activity.starts_at < datetime.now(UTC) else "changed"
    return await redirect_to_activity(visit, activity, notice, position)


def _has_typed_end(form: Mapping[str, str]) -> bool:
    """Return whether the end has been edited, now or before the form was rejected."""
    is_edited = "shown_end" in form and form["shown_end"] != form.get("ends_at")
    return is_edited or bool(form.get("typed_end"))


def _with_moved_end(form: Mapping[str, str]) -> Mapping[str, str]:
    """Move an untouched end with its start, as campus.js does in a browser that runs it.

    Only a browser without JavaScript sends ``shown_start`` and ``shown_end``.
    """
    if _has_typed_end(form):
        return form
    # A time that is missing or invalid is left to validation.
    with suppress(KeyError, ValueError, TypeError, OverflowError):
        start, old_start, old_end = (
            datetime.fromisoformat(form[name]) for name in ("starts_at", "shown_start", "shown_end")
        )
        if start != old_start and old_start < old_end:
            end = start + (old_end - old_start)
            return {**form, "ends_at": end.isoformat(timespec="minutes")}
    return form


def require_existing_times(draft: Mapping[str, str]) -> None:
    """Raise a 422 problem if the clocks skip the start or the end in an activity form."""
    skipped = [name for name in TIMES if render.is_skipped(draft.get(name, ""))]
    if skipped:
        raise invalid(dict.fromkeys(skipped, forms.SKIPPED_TIME))


def read_activity_form(form: Mapping[str, str]) -> tuple[dict[str, str], dict[str, Any]]:
    """Return an activity form's fields as text, and converted for ``new_activity``."""
    draft = {name: forms.for_display(form.get(name, "")) for name in forms.REQUIRED_FIELDS}
    for name in ("title", "place"):  # Pasted text can have these, and its author cannot see them.
        draft[name] = _TABS_AND_BREAKS.sub(" ", draft[name])
    if "description" in form:
        draft["description"] = forms.for_display(form["description"])
    body: dict[str, Any] = {**draft, "starts_at": render.with_zone(draft["starts_at"].strip())}
    if "ends_at" in form:
        draft["ends_at"] = form["ends_at"]
        body["ends_at"] = render.with_zone(form["ends_at"].strip()) or None
    if _INTEGER.fullmatch(capacity := draft["capacity"].strip()):
        body["capacity"] = int(capacity)
    return draft, body


def _form_values(activity: Activity) -> dict[str, str]:
    """Return an activity's fields as form values."""
    return {
        "title": activity.title,
        "place": activity.place,
        "starts_at": render.without_zone(activity.starts_at),
        "ends_at": render.without_zone(activity.ends_at) if activity.ends_at else "",
        "capacity": str(activity.capacity),
        "description": activity.description,
    }


async def delete(request: Request) -> Response:
    """Ask for confirmation (GET) or delete the activity (POST)."""
    visit = Visit.require(request)
    activity_id = forms.path_id(request)
    form = await visit.form() if request.method == "POST" else request.query_params
    position = ListPosition.read(form)
    if visit.name is None:
        return visit.ask_for_name("name-to-delete", position)
    if request.method != "POST":
        status = (await visit.campus.statuses([activity_id], visit.name)).get(activity_id)
        activity = await _editable(visit, activity_id)
        return visit.reply("delete.html", card=Card(activity, status), position=position)
    with suppress(UnknownItem):  # The form was submitted twice.
        if not visit.is_admin:
            await _editable(visit, activity_id)
        await visit.campus.delete(activity_id, visit.verified_name)
    return redirect(request, (BOARD if position.activity_id else position).url("deleted"))


async def _editable(visit: Visit, activity_id: int) -> Activity:
    """Return an activity that the visitor may edit. It is read from SQL, never from the cache."""
    activity = (await visit.campus.activities.get_uncached([activity_id])).get(activity_id)
    if activity is None:
        raise UnknownItem(f"there is no activity {activity_id}")
    if not visit.may_edit(activity):
        raise Problem(
            "forbidden", "Only the organiser or an administrator can change this activity."
        )
    return activity


async def require_unblocked(visit: Visit) -> None:
    """Raise a 403 problem if the visitor is blocked.

    Read the form first. Otherwise a client could pass this check, and send its form after a block.
    """
    user = visit.verified_name
    if user is not None and await run_in_threadpool(visit.campus.authors.is_blocked, user):
        raise Problem(
            "forbidden",
            "An administrator has blocked this account from adding and editing activities.",
            advice=f"To appeal, give an administrator your id: {user}",
        )


# -- The download of an activity's calendar file.


@cache
def has_calendar() -> bool:
    """Return whether icalendar is installed, without importing it."""
    return find_spec("icalendar") is not None


async def calendar(request: Request) -> Response:
    """Return the calendar file to anyone who may open the activity's page."""
    visit = Visit.require(request, public=True)
    if not has_calendar():
        raise Problem("not-found", "Calendar files need icalendar; install fencepost[campus].")
    from fencepost.campus.web import calendar_file

    activity = await visit.campus.activities.require(forms.path_id(request))
    page = request.url.replace(path=f"{root(request)}/activities/{activity.id}", query="")
    return Response(
        calendar_file.write(activity, str(page)),
        headers={"Content-Disposition": f'attachment; filename="activity-{activity.id}.ics"'},
        media_type="text/calendar",
    )


# -- The operator page that lists hot keys.


async def hot(request: Request) -> Response:
    """Show the ten most requested keys. The page refreshes itself."""
    visit = Visit.require(request)
    if not visit.is_admin:
        raise Problem("forbidden", "This page is for administrators.")
    report = await hot_report(visit.campus, 10)
    ids = {item.activity for item in report.items if item.activity}
    activities = await visit.campus.activities.get_many(ids)
    return visit.reply("hot.html", report=report, activities=activities)
