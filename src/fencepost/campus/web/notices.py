"""The notices that follow an action.

A redirect names its notice in the address, and sets a cookie for it. A page shows the notice only
with that cookie, and deletes the cookie. A shared or reloaded address therefore shows none.
"""

import re
from typing import Final

lazy from starlette.requests import Request
lazy from starlette.responses import Response

from fencepost.campus.auth.sessions import set_cookie

DONE: Final = {
    "created": "Your activity is on the board.",
    "changed": "Your changes were saved.",
    "created-past": "Your activity is on the board, but its start is in the past.",
    "changed-past": "Your changes were saved, but the start is in the past.",
    "deleted": "The activity was deleted.",
    "unblocked": "The block was lifted.",
    "signed-in": "You are signed in.",
    "signed-out": "Signed out.",
}
NOT_DONE: Final = {
    "no-activities": "Your activity was not added.",
    "no-edit": "Your changes were not saved.",
    "no-delete": "The activity was not deleted.",
    "no-dismiss": "The notice was not dismissed.",
    "no-like": "Your like was not saved.",
    "no-unlike": "Your like was not removed.",
    "no-block": "The person was not blocked.",
    "no-unblock": "The person was not unblocked.",
    "no-hold": "No seat was held for you.",
    "no-confirm": "Your seat was not confirmed.",
    "no-give-back": "Your seat was not cancelled.",
    "no-remind": "Your reminder was not set.",
    "no-forget": "Your reminder was not cancelled.",
}
"""What a form did not do, because its session had ended."""
HEART: Final = "heart"
"""The note beside the heart that an address ends with, as in ``#heart-12``."""

_COOKIE: Final = "campus_notice_"
_TTL: Final = 60
_CARD: Final = re.compile(r"activity-([0-9]{1,19})$")
_IN_ADDRESS: Final = re.compile(rf"[?&]notice=([a-z-]+)|#({HEART})-")


def named_in(address: str) -> str:
    """Return the key of the notice in an address, or an empty string."""
    match = _IN_ADDRESS.search(address)
    return match[1] or match[2] if match else ""


def allow(request: Request, response: Response, key: str, address: str) -> None:
    """Let this browser see a notice once. The cookie names the card that ``address`` leads to."""
    card = _CARD.search(address)
    set_cookie(request, response, _COOKIE + key, card[0] if card else "1", _TTL)


def card_of(request: Request) -> int | None:
    """Return the activity to whose card the browser scrolls. It never sends that fragment itself."""
    card = _CARD.search(request.cookies.get(_COOKIE + requested(request), ""))
    return int(card[1]) if card else None


def requested(request: Request) -> str:
    """Return the key of the notice that this browser may see, or an empty string."""
    key = request.query_params.get("notice", HEART)
    return key if re.fullmatch("[a-z-]+", key) and _COOKIE + key in request.cookies else ""


def forget(request: Request, response: Response, key: str) -> None:
    """End a notice that the response shows."""
    set_cookie(request, response, _COOKIE + key, "", 0)
