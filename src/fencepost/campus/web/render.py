"""Renders autoescaped templates, and formats times in the campus's time zone."""

import contextlib
import hashlib
import os
from collections.abc import Hashable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
lazy from zoneinfo import ZoneInfo

from markupsafe import Markup
from starlette.responses import HTMLResponse, Response
lazy from starlette.requests import Request

from fencepost.campus.domain.authors import public_name
from fencepost.campus.logs import log
from fencepost.campus.web import fragments
from fencepost.campus.web.forms import named_zone
from fencepost.campus.web.paths import root, route_path
from fencepost.jobs.cron.expression import zone_of
lazy from fencepost.campus.domain.activities import Activity
lazy from fencepost.campus.domain.seats import Reservation
lazy from fencepost.campus.problems import Problem
lazy from fencepost.campus.service import Card

STATIC = Path(__file__).parents[1] / "static"
VENDORED = Path(__file__).parents[2] / "_core" / "vendored"
AS_NOTICE = {"HX-Retarget": "#notice", "HX-Reswap": "innerHTML", "HX-Reselect": ".notice"}
"""The headers that make htmx show a response as a notice inside the open page."""
_DATA_PATHS = ("/api/", "/healthz", "/metrics", "/openapi.json")
_DISTANT = timedelta(days=300)


def static_url(name: str) -> str:
    """Return a static file's URL. It includes a content hash, so browsers can cache it."""
    return f"/static/{name}?hash={_static_hashes()[name]}"


def is_current_static_url(path: str, query: bytes) -> bool:
    """Return whether a URL names this process's version of a file. In a deploy, it may not."""
    name = path.removeprefix("/static/")
    return name in _static_hashes() and static_url(name) == f"{path}?{query.decode('latin-1')}"


@cache
def _static_hashes() -> dict[str, str]:
    files = (*STATIC.iterdir(), *VENDORED.iterdir())
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest()[:12] for file in files}


@cache
def zone() -> ZoneInfo:
    """Return the machine's time zone, or UTC if it has no name in the tz database."""
    setting = os.environ.get("TZ", "")
    found = zone_at(setting) or zone_at(os.path.realpath("/etc/localtime")) or zone_of("UTC")
    if setting and not zone_at(setting):
        log.warning("TZ=%r is not a name such as Europe/Berlin, so campus uses %s", setting, found)
    return found


def zone_at(source: str) -> ZoneInfo | None:
    """Return the time zone that a value of TZ or a path in the tz database names, or None."""
    name = source.strip().removeprefix(":").rpartition("zoneinfo/")[2]
    return named_zone("UTC" if name == "Etc/UTC" else name)


def _local(moment: datetime) -> datetime:
    return moment.astimezone(zone())


class Timing(NamedTuple):
    """All that a card takes from the clock and the time zone.

    Attributes:
        local: The start in campus time. It is naive, because aware times are equal across zones.
        local_end: The end in campus time, if there is one.
        needs_year: Whether the date is so distant that it is ambiguous without its year.
    """

    local: datetime
    local_end: datetime | None
    has_begun: bool
    is_under_way: bool
    needs_year: bool


def timing_of(activity: Activity | Reservation) -> Timing:
    """Return how an activity's times are shown at this moment."""
    now = datetime.now(UTC)
    start, end = activity.starts_at, activity.ends_at
    return Timing(
        local=_local(start).replace(tzinfo=None),
        local_end=None if end is None else _local(end).replace(tzinfo=None),
        has_begun=start < now,
        is_under_way=end is not None and start < now < end,
        needs_year=abs(start - now) > _DISTANT,
    )


class CardFacts(NamedTuple):
    """All that a card shows besides its activity and its likes."""

    timing: Timing
    free: int | None
    own_seat: str | None
    editable: bool
    is_blocked: bool


def _shared_cards(
    cards: Iterable[Card],
    facts: Mapping[int, CardFacts],
    notes: Mapping[int | None, Markup],
    csrf: str,
    **links: Hashable,
) -> Markup:
    """Return the cards of a list. A loop in the template would cost more than the cards do."""
    parts: list[str] = []
    for card in cards:
        item = card.activity.id
        shown = facts[item]._asdict() | links
        parts.append(fragments.shared("_card.html", csrf, card=card, note=notes.get(item), **shown))
    return Markup("\n".join(parts))  # noqa: S704


_templates = fragments.new_environment()
_templates.filters["local"] = _local
_templates.filters["public_name"] = public_name
_templates.filters["timing"] = timing_of
_templates.globals["shared"] = fragments.shared
_templates.globals["shared_cards"] = _shared_cards
_templates.globals["static"] = static_url
_templates.globals["zone"] = zone


def page(
    request: Request,
    name: str,
    *,
    status: int = 200,
    headers: Mapping[str, str] | None = None,
    **context: Any,
) -> Response:
    """Render a template as an HTML response."""
    html = _templates.get_template(name).render(context, root=root(request), request=request)
    return HTMLResponse(html, status, headers=headers)


def is_htmx(request: Request) -> bool:
    """Return whether htmx sent the request and expects a fragment."""
    return request.headers.get("hx-request") == "true"


def wants_page(request: Request) -> bool:
    """Return whether a browser sent the request and expects a whole page."""
    return "text/html" in request.headers.get("accept", "") and not is_htmx(request)


def problem_response(request: Request, problem: Problem) -> Response:
    """Render a problem as JSON, as a page, or as a notice inside the open page."""
    path = route_path(request.scope)
    if path.startswith(_DATA_PATHS) or not (wants_page(request) or is_htmx(request)):
        return problem.response()
    name, extra = ("_notice.html", AS_NOTICE) if is_htmx(request) else ("problem.html", {})
    headers = {**problem.headers, **extra}
    can_resend = request.method == "POST" and problem.status == 503
    return page(
        request,
        name,
        status=problem.status,
        headers=headers,
        problem=problem,
        can_resend=can_resend,
    )


def with_zone(local: str) -> str:
    """Add the campus's UTC offset to a ``datetime-local`` value that has none."""
    with contextlib.suppress(ValueError):
        moment = datetime.fromisoformat(local)
        if moment.tzinfo is None:
            return moment.replace(tzinfo=zone()).isoformat()
    return local


def is_skipped(local: str) -> bool:
    """Return whether a ``datetime-local`` value is a time that the campus's clocks skip."""
    with contextlib.suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(local.strip())
        if moment.tzinfo is None:
            return _local(moment.replace(tzinfo=zone()).astimezone(UTC)).time() != moment.time()
    return False


def without_zone(moment: datetime) -> str:
    """Format an instant for a ``datetime-local`` field, in the campus's time zone."""
    return f"{_local(moment):%Y-%m-%dT%H:%M}"
