"""Signing in and out."""

from __future__ import annotations

import hashlib
import unicodedata
from contextlib import suppress
from typing import TYPE_CHECKING

from starlette.responses import Response

from fencepost.campus.pages.board import render_board
from fencepost.campus.problems import Problem
from fencepost.campus.web.forms import user_name
from fencepost.campus.web.request import (
    ListPosition,
    by_field,
    campus_of,
    load_visit,
    redirect_to_list,
)

if TYPE_CHECKING:
    from starlette.requests import Request

    from fencepost.campus.auth.oidc import Provider


async def sign_in(request: Request) -> Response:
    """Sign in under a chosen name, with the access token if one is configured."""
    visit = load_visit(request)
    if visit.campus.provider is not None:
        raise Problem("forbidden", "This campus accepts only sign-in through its provider.")
    form = await visit.form()
    sessions = visit.campus.sessions
    position = ListPosition.read(form)
    proof: str | None = visit.session.proof
    if not sessions.trusted(visit.session):
        proof = sessions.proof(request, form.get("token", ""))
    name = unicodedata.normalize("NFC", " ".join(form.get("name", "").split()))
    errors: dict[str, str] = {}
    if proof is None:
        errors |= {"token": "the token is incorrect"}
    try:
        user_name(name, "name")
    except Problem as problem:
        errors |= by_field(problem)
    if errors or proof is None:
        status = 422 if proof is not None else 403
        draft = {"name": name}
        return await render_board(
            visit, status=status, position=position, draft=draft, errors=errors
        )
    response = redirect_to_list(request, "signed-in", position=position)
    sessions.write(request, response, sessions.signed_in(name, proof))
    return response


async def oidc_start(request: Request) -> Response:
    """Send the visitor to the OpenID Connect provider."""
    return await _provider(request).start(request)


async def oidc_callback(request: Request) -> Response:
    """Sign in a visitor who returns from the provider."""
    identity = await _provider(request).finish(request)
    sessions, response = campus_of(request).sessions, redirect_to_list(request, "signed-in")
    sessions.write(
        request, response, sessions.signed_in(user_id(identity.subject), identity=identity)
    )
    return response


def user_id(subject: str) -> str:
    """Return the subject itself if it is a valid user name, and otherwise a hash of it."""
    if not subject.startswith("sha224-"):  # No subject may collide with another one's hash.
        with suppress(Problem):
            return user_name(subject)
    return f"sha224-{hashlib.sha224(subject.encode(errors='surrogatepass')).hexdigest()}"


def _provider(request: Request) -> Provider:
    provider = campus_of(request).provider
    if provider is None:
        raise Problem("not-found", "OpenID Connect is not configured.")
    return provider


async def sign_out(request: Request) -> Response:
    visit = load_visit(request)
    await visit.form()
    response = redirect_to_list(request, "signed-out")
    visit.campus.sessions.write(request, response, visit.campus.sessions.signed_out(visit.session))
    return response
