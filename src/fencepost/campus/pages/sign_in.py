"""Signing in and out."""

import functools
import hashlib
import unicodedata
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from starlette.responses import RedirectResponse, Response
lazy from starlette.requests import Request

from fencepost.campus.pages.board import SIGN_IN_REASONS, render_board, show_gone
from fencepost.campus.pages.seats import reminder_choice
from fencepost.campus.problems import Problem
from fencepost.campus.web import forms, render
from fencepost.campus.web.notices import NOT_DONE
from fencepost.campus.web.paths import current_page, local_page, route_path
from fencepost.campus.web.request import BOARD, ListPosition, Visit, campus_of, redirect, resume
from fencepost.errors import UnknownItem
lazy from fencepost.campus.auth.oidc import Provider

type Handler = Callable[[Request], Awaitable[Response]]

_NEXT_PAGES: Final = {
    "/activities/{id}/calendar.ics": "/activities/{id}",
    "/users/{user}": "/users",  # No answer to a guest has a user's id, so campus.js adds it.
}
"""The routes from which sign-in leads to another page."""


def shareable(handler: Handler, *, public: bool = False) -> Handler:
    """Make a link or a form without a session show sign-in first, and then lead back to its page.

    A ``public`` page of a public board needs no session.
    """

    @functools.wraps(handler)
    async def page(request: Request) -> Response:
        visit = Visit.load(request, public=public)
        if request.method == "POST" and await _has_ended(visit):
            return await _ask_to_repeat(visit)
        if not (visit.may_read or render.is_htmx(request)):
            route = request.scope["route"].path
            target = _NEXT_PAGES.get(route, "").format_map(request.path_params)
            reason = SIGN_IN_REASONS["sign-in-first"]
            return await render_board(
                visit, status=401, reason=reason, next_page=target or current_page(request)
            )
        try:
            return await handler(request)
        except UnknownItem:
            if not render.wants_page(request):
                raise
            return await show_gone(visit)

    return page


async def _has_ended(visit: Visit) -> bool:
    """Return whether a form comes from a session that is over. Adding an activity needs no name."""
    if not visit.may_read:
        return True
    if visit.name is not None or visit.request.scope["route"].path == "/activities":
        return False
    return (await visit.unchecked_form()).get("csrf") != visit.campus.sessions.csrf(visit.session)


async def _ask_to_repeat(visit: Visit) -> Response:
    """Say what a form has not done, and show sign-in, which leads back to that form."""
    request = visit.request
    if render.is_htmx(request):
        raise Problem("unauthorized", "You are no longer signed in.")
    form: dict[str, str] = {}
    position = BOARD
    with suppress(Problem):
        form = await visit.unchecked_form()
        position = ListPosition.read(form)
    action = request.scope["route"].path.rpartition("/")[2]
    key = f"no-{form.get('act', '') if action == 'seat' else action}"
    match action:
        case "like":
            key = "no-unlike" if form.get("liked") == "0" else key
            notice = key if key == "no-unlike" else ""  # A heart has its own note for a like.
            target = position.url(notice, anchor=f"heart-{request.path_params['id']}")
        case "{user}":
            key = "no-unblock" if form.get("blocked") == "0" else "no-block"
            target = BOARD.form("/users", key)
        case "activities" | "dismiss":
            target = position.url(key, anchor="new" if action == "activities" else "")
        case _:
            notice = key if key in NOT_DONE else ""
            target = position.form(route_path(request.scope), notice, **reminder_choice(form))
    reason = f"You are no longer signed in. {NOT_DONE.get(key, 'Nothing was changed.')}"
    status = 403 if visit.may_read else 401
    return await render_board(visit, status=status, reason=reason, next_page=target)


async def sign_in(request: Request) -> Response:
    """Sign in under a chosen name, with the access token if one is configured."""
    visit = Visit.load(request)
    if visit.campus.provider is not None:
        raise Problem("forbidden", "This campus accepts only sign-in through its provider.")
    form = await visit.unchecked_form()
    sessions = visit.campus.sessions
    position = ListPosition.read(form)
    next_page = local_page(form.get("next", ""))
    words = forms.without_controls(form.get("name", "")).split()
    name = unicodedata.normalize("NFC", " ".join(words))
    stays = next_page in ("", position.url())
    response = redirect(request, position.url("signed-in")) if stays else resume(request, next_page)
    if name == visit.name and sessions.trusted(visit.session):
        return response  # Another tab has signed in, which outdated this form's CSRF token.
    sessions.check_csrf(visit.session, form.get("csrf", ""))
    proof: str | None = visit.session.proof
    if not sessions.trusted(visit.session):
        proof = sessions.proof(request, form.get("token", ""))
    errors = {"token": "the token is incorrect"} if proof is None else {}
    try:
        forms.user_name(name, "name")
    except Problem as problem:
        errors |= problem.by_field()
    if errors or proof is None:
        status = 422 if proof is not None else 403
        draft = {"name": name}
        return await render_board(
            visit, status=status, position=position, draft=draft, errors=errors, next_page=next_page
        )
    sessions.write(request, response, sessions.signed_in(name, proof))
    return response


async def oidc_start(request: Request) -> Response:
    """Send the visitor to the OpenID Connect provider."""
    return await _provider(request).start(request, local_page(request.query_params.get("next", "")))


async def oidc_callback(request: Request) -> Response:
    """Sign in a visitor who returns from the provider."""
    provider, visit = _provider(request), Visit.load(request)
    sessions = visit.campus.sessions
    try:
        result = await provider.finish(request)
    except Problem as problem:
        if visit.may_read or not render.wants_page(request):
            raise
        next_page = request.session.get("next", "")
        reason = f"{problem.detail} You can sign in again."
        return await render_board(visit, status=problem.status, reason=reason, next_page=next_page)
    name = user_id(result.identity.subject)
    session = sessions.signed_in(name, identity=result.identity)
    if visit.name == name:  # The forms of a tab that signed in first must keep working.
        session = replace(session, key=visit.session.key)
    sessions.log_admin_mismatch(session, result.claimed_email)
    await visit.campus.reservations.bookings.record_name(name, result.identity.display_name)
    target = result.next_page
    response = resume(request, target) if target else redirect(request, BOARD.url("signed-in"))
    provider.store(request, response, result)
    sessions.write(request, response, session)
    return response


def user_id(subject: str) -> str:
    """Return the subject itself if it is a valid user name, and otherwise a hash of it."""
    if not subject.startswith("sha224-"):  # No subject may collide with another one's hash.
        with suppress(Problem):
            return forms.user_name(subject)
    return f"sha224-{hashlib.sha224(subject.encode(errors='surrogatepass')).hexdigest()}"


def _provider(request: Request) -> Provider:
    provider = campus_of(request).provider
    if provider is None:
        raise Problem("not-found", "OpenID Connect is not configured.")
    return provider


async def sign_out(request: Request) -> Response:
    """End the session, and the one at the provider if it has an end-session endpoint.

    It needs no CSRF token, so that a page of an earlier session works too. The middleware has
    refused requests from other sites.
    """
    visit = Visit.load(request)
    response = redirect(request, BOARD.url("signed-out"))
    if (provider := visit.campus.provider) is not None:
        url = await provider.end_session_url(request)
        if url and "text/html" in request.headers.get("accept", ""):
            # The Content-Security-Policy forbids a form that redirects to another site.
            response = render.page(request, "signed_out.html", provider_url=url)
        elif url:
            response = RedirectResponse(url, 303)
        provider.forget(request, response)
    visit.campus.sessions.write(request, response, visit.campus.sessions.signed_out(visit.session))
    return response
