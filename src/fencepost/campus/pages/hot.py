"""The operator page that lists hot keys."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.api.monitoring import hot_report
from fencepost.campus.problems import Problem
from fencepost.campus.web.request import require_access


async def hot(request: Request) -> Response:
    """Show the ten most requested keys. The page refreshes itself."""
    visit = require_access(request)
    if not visit.is_admin:
        raise Problem("forbidden", "This page is for administrators.")
    report = await hot_report(visit.campus, 10)
    ids = {item.activity for item in report.items if item.activity}
    activities = await visit.campus.activities.get_many(ids)
    return visit.reply("hot.html", report=report, activities=activities)
