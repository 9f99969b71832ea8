"""Assemble the dashboard's ASGI application."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

from fencepost.client import AsyncClient, Client
from fencepost.dashboard import action_log, cache_page, job_pages, pages
from fencepost.dashboard.access import AccessMiddleware, AccessPolicy, Authorize
from fencepost.dashboard.actions import perform
from fencepost.dashboard.monitor import Monitor
from fencepost.errors import FencepostError, Refused

_PACKAGE: Final = Path(__file__).parent
ASSETS: Final = {
    **{path.name: path for path in (_PACKAGE / "static").iterdir()},
    "htmx.js": next((_PACKAGE.parent / "_core" / "vendored").glob("htmx-*.min.js")),
}
ROUTES: Final = (
    Route("/", pages.overview),
    Route("/queue", job_pages.queue),
    Route("/queue/review", job_pages.review),
    Route("/job", job_pages.job),
    Route("/queue/summary", pages.queue_summary),
    Route("/journal", pages.journal),
    Route("/journal/summary", pages.journal_summary),
    Route("/cache", cache_page.cache),
    Route("/log", action_log.page),
    Route("/actions/{action}", perform, methods=["POST"]),
)


def create_app(
    client: Client | AsyncClient,
    *,
    token: str | None = None,
    authorize: Authorize | None = None,
    local_only: bool = False,
    allowed_hosts: Iterable[str] = (),
    actions: bool = False,
) -> Starlette:
    """Return the dashboard as an ASGI application that can be mounted under any path.

    Pass at least one of ``token``, ``authorize`` and ``local_only``. A request must satisfy all that
    are given.

    The overview refreshes every 2 seconds, and scans about 50,000 keys at most each time. It shows
    10 hot keys and 100 rows per table. Charts cover up to 5 minutes, and are recorded in each
    process only while a page is visible.

    Args:
        client: The client whose namespace is shown. The dashboard does not close it.
        token: A random secret of at least 16 characters. Browsers send it as the HTTP Basic password,
            with any user name. It is also accepted as a bearer token.
        authorize: A sync or async function that receives the Starlette request and returns True to
            allow it.
        local_only: Accept only direct requests from this machine. Do not rely on this behind a
            reverse proxy, which can make remote requests look local.
        allowed_hosts: Host names to serve in addition to ``localhost`` and IP addresses.
        actions: Allow replaying and discarding dead jobs and dead letters, running and cancelling
            waiting jobs, pausing queues and invalidating keys.

    Raises:
        Refused: No access control was chosen, or an argument is invalid.
    """
    if not isinstance(client, Client | AsyncClient):
        raise Refused(f"client must be a Client or AsyncClient, got {type(client).__name__}")
    if not isinstance(actions, bool) or not isinstance(local_only, bool):
        raise Refused("actions and local_only must be True or False")
    policy = AccessPolicy(token, authorize, local_only, allowed_hosts)
    app = Starlette(
        routes=[*ROUTES, Route("/static/{name}", _asset)],
        middleware=[Middleware(AccessMiddleware, policy=policy)],
        exception_handlers={HTTPException: pages.problem, FencepostError: pages.problem},
    )
    app.state.monitor = Monitor(client)
    app.state.actions = actions
    app.state.site = None
    return app


async def _asset(request: Request) -> Response:
    if (path := ASSETS.get(request.path_params["name"])) is None:
        raise HTTPException(404)
    return FileResponse(path)
