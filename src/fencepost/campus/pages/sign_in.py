"""Signing in and out."""

from __future__ import annotations

import unicodedata
from typing import TYPE_CHECKING

from starlette.responses import Response

from fencepost.campus.pages.board import render_board
from fencepost.campus.problems import Problem
from fencepost.campus.web.forms import user_name
from fencepost.campus.web.request import (
    ListPosition,
    by_field,
    load_visit,
    redirect_to_list,
)

if TYPE_CHECKING:
    from starlette.requests import Request


async def sign_in(request: Request) -> Response:
    visit = load_visit(request)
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


async def sign_out(request: Request) -> Response:
    visit = load_visit(request)
    await visit.form()
    response = redirect_to_list(request, "signed-out")
    visit.campus.sessions.write(request, response, visit.campus.sessions.signed_out(visit.session))
    return response
