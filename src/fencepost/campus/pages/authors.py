"""The pages on which an administrator sees and blocks authors."""

from functools import partial
from typing import Final
from urllib.parse import quote

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from fencepost.campus.pages.sign_in import user_id
from fencepost.campus.problems import Problem
from fencepost.campus.web import forms
from fencepost.campus.web.request import BOARD, Visit, redirect
lazy from fencepost.campus.domain.authors import Author

_UNKNOWN: Final = "This id is unknown. It may be mistyped, or its person may have been erased"


def _require_administrator(request: Request) -> Visit:
    visit = Visit.require(request)
    # Without a provider, everyone is an administrator and can choose any name.
    if visit.verified_name is None or not visit.is_admin:
        raise Problem(
            "forbidden", "This page is for administrators who sign in with OpenID Connect."
        )
    return visit


async def _is_known(visit: Visit, found: Author) -> bool:
    if found.is_known:
        return True
    return bool((await visit.campus.likes.liked_by(found.user, 1, pending=True)).items)


async def blocks(request: Request) -> Response:
    """List the blocked authors, or open the page of the id that an administrator has typed."""
    visit = _require_administrator(request)
    authors = visit.campus.authors
    if typed := forms.without_controls(request.query_params.get("id", "")).strip():
        try:
            user = forms.user_name(typed)
        except Problem:
            user = user_id(typed)  # A provider's subject, such as a/b, need not be a valid id.
        if await _is_known(visit, await run_in_threadpool(authors.get, user)):
            return redirect(request, f"/users/{quote(user)}")
    names, unknown = await run_in_threadpool(authors.blocks)
    errors = {"id": _UNKNOWN} if typed else {}
    return visit.reply(
        "blocks.html", names=names, unknown=unknown, draft={"id": typed}, errors=errors
    )


async def author(request: Request) -> Response:
    """Show a user's name and activities (GET), or set whether they are blocked (POST)."""
    visit = _require_administrator(request)
    user = forms.path_user(request)
    authors = visit.campus.authors
    found = await run_in_threadpool(authors.get, user)
    is_known = await _is_known(visit, found)
    show = partial(visit.reply, "author.html", author=found, unknown="" if is_known else _UNKNOWN)
    if request.method != "POST":
        return show()
    blocked = (await visit.form()).get("blocked")
    if blocked not in ("0", "1"):
        raise Problem("invalid-input", "blocked: must be 0 or 1.")
    if blocked == "1" and not is_known:
        return show(status=404)
    await run_in_threadpool(authors.set_blocked, user, blocked == "1")
    await visit.campus.reservations.bookings.members_changed()
    notice = "unblocked" if blocked == "0" else ""
    return redirect(request, BOARD.form(f"/users/{quote(user)}", notice))
