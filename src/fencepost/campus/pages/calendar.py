"""The download of an activity's calendar file."""

from __future__ import annotations

from functools import cache
from importlib.util import find_spec

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.problems import Problem
from fencepost.campus.web.forms import path_id
from fencepost.campus.web.paths import root
from fencepost.campus.web.request import require_access


@cache
def is_available() -> bool:
    """Return whether icalendar is installed, without importing it."""
    return find_spec("icalendar") is not None


async def download(request: Request) -> Response:
    """Return the calendar file to anyone who may open the activity's page."""
    visit = require_access(request, public=True)
    if not is_available():
        raise Problem("not-found", "Calendar files need icalendar; install fencepost[campus].")
    from fencepost.campus.web import calendar_file

    activity = await visit.campus.activities.require(path_id(request))
    page = request.url.replace(path=f"{root(request)}/activities/{activity.id}", query="")
    return Response(
        calendar_file.write(activity, str(page)),
        headers={"Content-Disposition": f'attachment; filename="activity-{activity.id}.ics"'},
        media_type="text/calendar",
    )
