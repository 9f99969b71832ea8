"""The API for operators: health, metrics and hot keys."""

import asyncio
from datetime import UTC, datetime
from typing import Final

from starlette.responses import Response
lazy from starlette.requests import Request

from fencepost.campus import health
from fencepost.campus.api import schemas
from fencepost.campus.api.operations import Api, JsonResponse, Success
from fencepost.campus.problems import Problem
from fencepost.campus.web.forms import page_limit
from fencepost.campus.web.request import campus_of
lazy from fencepost.campus.service import Campus

api: Final = Api()
_HOT_ITEM: Final = schemas.HotItem(
    "likes", 12, 310, 1290, datetime(2026, 3, 1, tzinfo=UTC), "merged"
)


async def hot_report(campus: Campus, limit: int) -> schemas.Hot:
    """Return the most requested keys across all processes, busiest first.

    Campus batches concurrent likes of an activity. It does not keep hot details in a near cache,
    because that could show the old text for a few milliseconds after an edit has returned.
    """
    hotkeys, items = campus.client.hotkeys, []
    reactions = hotkeys.reactions()
    for key in await hotkeys.top(limit):
        feature, cache, item = key.name.split(":", 2)
        if cache in ("seats", "cancellations"):  # These repeat the reads of a page of the board.
            continue
        activity = int(item) if cache == "activities" and item.isdecimal() else None
        since = None if key.since is None else datetime.fromtimestamp(int(key.since), UTC)
        items.append(
            schemas.HotItem(
                what="likes" if feature == "likes" else "texts" if activity else "board",
                activity=activity,
                reads=key.reads,
                writes=key.writes,
                hot_since=since,
                done=reactions.get(key.name, ""),
            )
        )
    tracker, likes = hotkeys.stats(), campus.likes.stats()
    return schemas.Hot(
        items, tracker["processes"], tracker["merges"], likes["merged"], likes["merges"]
    )


@api.operation(
    "GET",
    "/api/hot",
    Success(200, "Rates as of a second ago.", schemas.Hot([_HOT_ITEM], 2, 70, 5120, 160)),
    query=("limit",),
    fails=("invalid-input", "unavailable", "outcome-unknown", "overloaded"),
)
async def list_hot(request: Request) -> Response:
    """List the most requested keys across all processes."""
    return JsonResponse(await hot_report(campus_of(request), page_limit(request)))


@api.operation(
    "GET",
    "/healthz",
    Success(200, "All are usable.", schemas.Health("ok", "ok", "ok", "web-1:4711", leads=False)),
    fails=("unavailable", "database-unavailable"),
)
async def healthz(request: Request) -> Response:
    """Check Redis, the database and its schema."""
    campus = campus_of(request)
    checks, stall = await asyncio.gather(health.check(campus), health.flush_stall(campus))
    healthy = all(state == "ok" for state in checks.values())
    if healthy and stall is None:
        return JsonResponse(schemas.Health("ok", "ok", "ok", **campus.periodic.status()))
    if healthy and stall is not None:
        # The reason can quote rows, and this endpoint needs no credentials.
        summary = "it rejects some likes" if stall.rejected else "it accepts no writes"
        state = f"likes wait for the database: {stall.reason if _is_operator(request) else summary}"
        if stall.rejected:  # One bad row must not take every process out of service.
            return JsonResponse(schemas.Health("degraded", state, "ok", **campus.periodic.status()))
        checks["database"] = state
    slug = "unavailable" if checks["database"] == "ok" else "database-unavailable"
    detail = "; ".join(f"{name}: {state}" for name, state in checks.items())
    raise Problem(slug, f"{detail}.", headers={"Retry-After": "1"}, extra={"checks": checks})


def _is_operator(request: Request) -> bool:
    sessions = campus_of(request).sessions
    try:
        if not sessions.is_admin(sessions.read(request)):
            sessions.check_bearer(request)
    except Problem:
        return False
    return True


@api.operation("GET", "/metrics", Success(200, "The metrics.", media="text/plain"))
async def prometheus(request: Request) -> Response:
    """Get Prometheus metrics."""
    metrics = campus_of(request).metrics
    metrics.redis_up.set(await metrics.backlog.refresh(health.PROBE_TIMEOUT))
    return Response(metrics.text(), media_type="text/plain; version=0.0.4")
