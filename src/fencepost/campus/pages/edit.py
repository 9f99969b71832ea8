"""The pages that edit and delete an activity."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from fencepost.campus.pages.board import redirect_to_activity
from fencepost.campus.problems import Problem
from fencepost.campus.service import Card
from fencepost.campus.web import render
from fencepost.campus.web.forms import new_activity, path_id
from fencepost.campus.web.request import (
    ListPosition,
    Visit,
    ask_for_name,
    by_field,
    read_activity_form,
    redirect_to_list,
    require_access,
)
from fencepost.errors import UnknownItem

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from fencepost.campus.domain.activities import Activity


async def edit(request: Request) -> Response:
    """Show the edit form (GET) or save it (POST)."""
    visit = require_access(request)
    activity_id = path_id(request)
    form = await visit.form() if request.method == "POST" else request.query_params
    position = ListPosition.read(form)
    if visit.name is None:
        return ask_for_name(request, "name-to-edit", position)
    activity = await _editable(visit, activity_id)
    if request.method != "POST":
        return visit.reply(
            "edit.html",
            activity=activity,
            position=position,
            draft=_form_values(activity),
            errors={},
        )
    draft, body = read_activity_form(form)
    if draft["starts_at"] == _form_values(activity)["starts_at"]:
        # Keep the seconds, which the form omits.
        body["starts_at"] = activity.starts_at.isoformat()
    try:
        activity = await visit.campus.change(activity_id, vars(new_activity(body)))
    except Problem as problem:
        errors = by_field(problem)
        if not errors:
            raise
        return visit.reply(
            "edit.html",
            status=problem.status,
            activity=activity,
            position=position,
            draft=draft,
            errors=errors,
        )
    return await redirect_to_activity(visit, activity, "changed", position)


def _form_values(activity: Activity) -> dict[str, str]:
    """Return an activity's fields as form values."""
    return {
        "title": activity.title,
        "place": activity.place,
        "starts_at": render.without_zone(activity.starts_at),
        "capacity": str(activity.capacity),
    }


async def delete(request: Request) -> Response:
    """Ask for confirmation (GET) or delete the activity (POST)."""
    visit = require_access(request)
    activity_id = path_id(request)
    form = await visit.form() if request.method == "POST" else request.query_params
    position = ListPosition.read(form)
    if visit.name is None:
        return ask_for_name(request, "name-to-delete", position)
    if request.method != "POST":
        status = (await visit.campus.statuses([activity_id], visit.name)).get(activity_id)
        activity = await _editable(visit, activity_id)
        return visit.reply("delete.html", card=Card(activity, status), position=position)
    with contextlib.suppress(UnknownItem):  # The form was submitted twice.
        if not visit.is_admin:
            await _editable(visit, activity_id)
        await visit.campus.delete(activity_id)
    return redirect_to_list(request, "deleted", position=position)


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
