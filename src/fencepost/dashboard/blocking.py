"""Serve the pages without an event loop, for a framework that has checked the request itself."""

import mimetypes
import threading
from collections.abc import Callable
from dataclasses import dataclass

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match
from starlette.types import Message, Scope

from fencepost._core.port import run_sync
from fencepost.client import Client
from fencepost.dashboard import action_log, actions, pages
from fencepost.dashboard.access import RESPONSE_HEADERS
from fencepost.dashboard.app import ASSETS, ROUTES
from fencepost.dashboard.monitor import Monitor
from fencepost.dashboard.notices import ACTIONS
from fencepost.dashboard.site import Site
from fencepost.errors import FencepostError


class _ThreadLock:
    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class BlockingMonitor(Monitor):
    """A monitor that several threads share. Its coroutines never suspend."""

    def __init__(self, client: Client) -> None:
        super().__init__(client)
        self._lock = _ThreadLock()

    async def block[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in the request's own thread."""
        return function(*args, **kwargs)


@dataclass(frozen=True)
class Visit:
    """One request's view of the dashboard. The pages read it as their application's state.

    Attributes:
        actions: Whether the user may change anything.
        site: What the framework adds to the pages.
    """

    monitor: BlockingMonitor
    actions: bool
    site: Site

    @property
    def state(self) -> Visit:
        """The object itself, because it takes the place of a Starlette application."""
        return self

    def respond(self, scope: Scope, body: bytes) -> Response:
        """Answer a request, which ``scope`` describes as in ASGI."""

        async def receive() -> Message:
            return {"type": "http.request", "body": body}

        request = Request({**scope, "type": "http", "app": self}, receive)
        try:
            response = self._route(request, body)
        except (HTTPException, FencepostError) as error:
            response = pages.problem(request, error)
        response.headers.update(RESPONSE_HEADERS)
        return response

    def _route(self, request: Request, body: bytes) -> Response:
        if asset := ASSETS.get(request["path"].removeprefix(f"{request['root_path']}/static/")):
            return Response(asset.read_bytes(), media_type=mimetypes.guess_file_type(asset)[0])
        for route in ROUTES:
            match, found = route.matches(request.scope)
            if match is Match.NONE:
                continue
            request.scope.update(found)
            action = request.path_params.get("action", "")
            if match is Match.PARTIAL:  # A sign-in page returns to an action with GET.
                return actions.not_done(request, action)
            if action in ACTIONS and self.actions:
                return self._perform(request, action, body)
            response: Response = run_sync(route.endpoint(request))
            return response
        raise HTTPException(404)

    def _perform(self, request: Request, action: str, body: bytes) -> Response:
        log_result = run_sync(action_log.begin(request, self.site, action, body))
        try:
            response = run_sync(actions.perform(request))
        except (HTTPException, FencepostError) as error:
            log_result(pages.describe_error(error)[1])
            raise
        log_result(action_log.result_of(response))
        return response
