"""The poll that keeps an open page current.

Likes change most often, so the reply carries each changed like button. For everything else, the
page sends the versions of what it shows. If they differ from the current ones, the reply only says
so. ``live.js`` then fetches the page again, and changes the open one in place.

A poll renders no page, and reads only from caches.
"""

from typing import Final

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.domain.activities import Activity
from fencepost.campus.domain.bookings import optional
from fencepost.campus.pages import board, seats
from fencepost.campus.problems import Problem, to_problem
from fencepost.campus.service import Card
from fencepost.campus.web import forms, fragments
from fencepost.campus.web.request import ListPosition, Visit
from fencepost.errors import FencepostError

PULSE_MAX: Final = 200
"""The number of cards that a poll checks. board.js has the same limit."""


async def pulse(request: Request) -> Response:
    """Return the changed like buttons, and trigger ``outdated`` if anything else has changed."""
    visit = Visit.require(request)
    query = request.query_params
    # Only a page of 2.1.0 sends "known", and its script cannot use this reply.
    if _is_from_another_session(visit) or "known" in query:
        return Response(status_code=204, headers={"HX-Refresh": "true"})
    if query.get("signed_in") and visit.name is None:  # Without a token, anybody may poll.
        raise Problem("unauthorized", "You are no longer signed in.")
    position = ListPosition.read(query)
    states = query.getlist("seen")[:PULSE_MAX]
    seen = {forms.number(state.partition(".")[0], "seen"): state for state in states}
    try:
        statuses, cached = await visit.campus.statuses(seen, visit.name), True
    except FencepostError as error:
        to_problem(error)
        statuses, cached = {}, False
    changed = [item for item in seen if seen[item] != fragments.seen(item, statuses.get(item))]
    cards = [Card(each, statuses.get(each.id)) for each in await _existing(visit, changed, cached)]
    response = Response(status_code=204)
    if cards:
        response = visit.reply("_updates.html", cards=cards, gone=[], position=position)
    if "version" in query:
        check = _is_outdated(visit, position, list(seen), cached)
        if await optional("checking an open page", check, visit.name or ""):
            response.headers["HX-Trigger"] = "outdated"
    return response


def _is_from_another_session(visit: Visit) -> bool:
    """A page from before a sign-in or sign-out shows the wrong name, and its forms no longer work."""
    token = visit.request.headers.get("x-csrf")
    if not token or visit.session.fresh:  # A browser that rejects cookies would reload for ever.
        return False
    return token != visit.campus.sessions.csrf(visit.session)


async def _is_outdated(visit: Visit, position: ListPosition, ids: list[int], cached: bool) -> bool:
    query = visit.request.query_params
    if visit.name and "seat" in query:
        found = await _existing(visit, [forms.number(query["seat"], "seat")], cached)
        if not found:
            return True
        seat = await seats.read_seat_page(visit, visit.name, found[0], cached=cached)
        return seat.version != query["version"]
    if visit.name and position.path == "/seats":
        own = await seats.read_my_seats(visit, visit.name, cached=cached)
        return own.version != query["version"]
    activities = await _listed(visit, position, ids, cached)
    current = await board.read_seats(visit, activities, cached=cached)
    if not current.version:
        return False
    cards = ".".join(
        fragments.activity_version(each, *current.facts[each.id]) for each in activities
    )
    return (current.version, cards) != (query["version"], query.get("cards", ""))


async def _listed(
    visit: Visit, position: ListPosition, ids: list[int], cached: bool
) -> list[Activity]:
    """Return the activities that a list should show, in order."""
    if position.path != "/" or position.search:
        # Searches and lists of likes are not cached, so only their present cards are checked.
        return await _existing(visit, ids, cached)
    catalogue, cursor = visit.campus.activities, position.board_cursor()
    # A list without "Load more" is complete, so one more activity would change it.
    extra = 1 if visit.request.query_params.get("complete") else 0
    limit = min(board.loaded_length(visit.request) + extra, PULSE_MAX)
    if cached:
        activities, _ = await catalogue.page(cursor, limit)
    else:
        activities, _ = await run_in_threadpool(catalogue.table.page, cursor, limit)
    listed = {each.id for each in activities}
    kept = await _existing(visit, [item for item in ids if item not in listed], cached)
    return sorted(activities + kept, key=cursor.rank)[:PULSE_MAX] if kept else activities


async def _existing(visit: Visit, ids: list[int], cached: bool) -> list[Activity]:
    if not ids:
        return []
    catalogue = visit.campus.activities
    found = await (catalogue.get_many(ids) if cached else catalogue.get_uncached(ids))
    return [found[item] for item in ids if item in found]
