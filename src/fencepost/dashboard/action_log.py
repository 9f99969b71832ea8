"""Record each action in a site's log, and show that log."""

from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from fencepost._core import commands
from fencepost._core.text import printable
from fencepost.dashboard import pages, reviewed_jobs
from fencepost.dashboard.notices import ACTIONS, NOTICES
from fencepost.dashboard.site import Site, site_of
from fencepost.jobs.encoding.record import unpack_for_display
from fencepost.jobs.selection import TERMINAL_WIDTH, format_call
from fencepost.jobs.task import stored_id
from fencepost.operations.queues import queue_context

_MAX_CALL: Final = 500
_UNKNOWN: Final = "The result is unknown."


async def begin(request: Request, site: Site, action: str, body: bytes) -> Callable[[str], None]:
    """Record an action before it runs, because one that fails may have been applied.

    Returns:
        A function that adds the result.
    """
    query, form = request.query_params, dict(parse_qsl(body.decode(errors="replace")))
    name = query.get("name", "")
    facts = [f"{key}: {unquote(query[key])}" for key in ("item", "user") if key in query]
    facts += [f"{key}: {query[key]}" for key in ("id", "schedule", "key") if key in query]
    if "id" in query:  # Once the job is gone, its id tells nobody what it was.
        facts[:0] = await _call(request, name, query["id"])
    if "jobs" in form:
        facts += [f"{key}: {query[key]}" for key in ("task", "match") if key in query]
        ids = [unquote(entry.partition("-")[2]) for entry in form["jobs"].split()]
        facts.append(f"ids: {', '.join(ids)}")
    if "letters" in form:
        facts.append(f"dead letters: {len(form['letters'].split()):,}")
    label, place = ACTIONS[action]
    title = printable(f"{label} ({place} {name})")
    details = printable("; ".join(facts))
    deletes = action.startswith(("discard", "cancel"))
    replace = site.log.begin(title, f"{_UNKNOWN}\n{details}", deletes=deletes)
    return lambda result: replace(f"{printable(result) or _UNKNOWN}\n{details}")


async def _call(request: Request, queue: str, id: str) -> list[str]:
    client = request.app.state.monitor.client
    read = commands.read("HGET", queue_context(client, queue).keys.bodies, stored_id(id))
    record = await client.port.run(read)
    return [format_call(unpack_for_display(record), TERMINAL_WIDTH)[:_MAX_CALL]] if record else []


def result_of(response: Response) -> str:
    """Return the notice of the page to which an action leads."""
    query: Mapping[str, str] = dict(parse_qsl(urlsplit(response.headers["location"]).query))
    return NOTICES.get(query.get("done", "")) or reviewed_jobs.notice(query)


async def page(request: Request) -> Response:
    """Show who has done what, newest first."""
    if (site := site_of(request)) is None:
        raise HTTPException(404)
    number, match = pages.requested_page(request), request.query_params.get("match", "").strip()
    size = pages.PAGE_SIZE
    entries = site.log.read(printable(match), (min(number, 10**6) - 1) * size, size + 1)
    return pages.render(
        request,
        "log.html",
        entries=entries[:size],
        match=match,
        page=number,
        has_next=len(entries) > size,
    )
