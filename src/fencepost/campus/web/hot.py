"""What is asked for most just now, over all services, and what is done about it: for a dashboard, and for people.

Likes that come together go together. A hot text is not held in the process: whoever asks after a change was
answered sees it, and what a process holds is milliseconds behind.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from starlette.responses import JSONResponse

from fencepost.campus.web.forms import LIMIT_DEFAULT, LIMIT_MAX, number
from fencepost.campus.web.operations import Answer, Operation
from fencepost.campus.web.request import enter_trusted

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from fencepost.campus.service import Campus
    from fencepost.hotkeys import HotKey

SHOWN: Final = 10


@dataclass(frozen=True)
class Asked:
    """One thing that is asked for: what of it, and of which activity; None is a page of the board."""

    what: str
    activity: int | None
    key: HotKey
    done: str

    @property
    def since(self) -> datetime | None:
        """Since when it is hot; None: it is not."""
        return None if self.key.since is None else datetime.fromtimestamp(self.key.since, UTC)


async def asked(campus: Campus, limit: int) -> list[Asked]:
    """What all services are asked for, the most first.

    Raises:
        FencepostError: The like server can't say.
    """
    done = campus.client.hotkeys.reactions()
    found = []
    for key in await campus.client.hotkeys.top(limit):
        part, name, of = key.name.split(":", 2)
        activity = int(of) if name == "activities" and of.isdecimal() else None
        what = "likes" if part == "likes" else "texts" if activity else "board"
        found.append(Asked(what, activity, key, done.get(key.name, "")))
    return found


async def list_hot(request: Request) -> Response:
    campus: Campus = request.app.state.campus
    found = await asked(
        campus, number(request.query_params.get("limit", str(LIMIT_DEFAULT)), "limit", LIMIT_MAX)
    )
    counted, likes = campus.client.hotkeys.stats(), campus.likes.stats()
    body = {
        "items": [_as_json(one) for one in found],
        "services": counted["processes"],
        "merges": counted["merges"],
        "likes_together": likes["merged"],
        "calls_for_them": likes["merges"],
    }
    return JSONResponse(body)


def _as_json(one: Asked) -> dict[str, Any]:
    return {
        "what": one.what,
        "activity": one.activity,
        "reads": one.key.reads,
        "writes": one.key.writes,
        "hot_since": one.since and f"{one.since:%Y-%m-%dT%H:%M:%SZ}",
        "done": one.done,
    }


async def page(request: Request) -> Response:
    """The same for people; it keeps itself up to date."""
    visit = enter_trusted(request)
    found = await asked(visit.campus, SHOWN)
    there = await visit.campus.activities.some({one.activity for one in found if one.activity})
    return visit.reply("hot.html", found=found, there=there, likes=visit.campus.likes.stats())


_ITEM: Final = {
    "what": "likes",
    "activity": 12,
    "reads": 310,
    "writes": 1290,
    "hot_since": "2026-03-01T17:30:00Z",
    "done": "merged",
}

OPERATIONS: Final = [
    Operation(
        "GET",
        "/api/hot",
        list_hot,
        "What is asked for most, calls a second over all services, and what is done about it",
        Answer(
            200,
            "As of the services' last merges, one a second each.",
            "Hot",
            {
                "items": [_ITEM],
                "services": 2,
                "merges": 70,
                "likes_together": 5120,
                "calls_for_them": 160,
            },
        ),
        query=("limit",),
        fails=("invalid-input", "unavailable", "outcome-unknown", "overloaded"),
    ),
]
