"""The ASGI application."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from fencepost.campus.api.openapi import OPERATIONS
from fencepost.campus.api.operations import routes
from fencepost.campus.pages import authors, board, pulse, seats, sign_in
from fencepost.campus.pages.sign_in import shareable
from fencepost.campus.settings import Settings
from fencepost.campus.startup import open_campus
from fencepost.campus.web.middleware import RequestMiddleware
from fencepost.campus.web.render import STATIC

PAGES = [
    Route("/", board.home),
    Route("/more", board.more),
    Route("/likes", board.home),
    Route("/likes/more", board.more),
    Route("/pulse", pulse.pulse),
    Route("/activities", shareable(board.create), methods=["POST"]),
    Route("/activities/{id}", shareable(board.activity_page, public=True)),
    Route("/activities/{id}/calendar.ics", shareable(board.calendar, public=True)),
    Route("/activities/{id}/like", shareable(board.like), methods=["POST"]),
    Route("/activities/{id}/edit", shareable(board.edit), methods=["GET", "POST"]),
    Route("/activities/{id}/delete", shareable(board.delete), methods=["GET", "POST"]),
    Route("/users", shareable(authors.blocks)),
    Route("/users/{user}", shareable(authors.author), methods=["GET", "POST"]),
    Route("/hot", shareable(board.hot)),
    Route("/activities/{id}/seat", shareable(seats.seat), methods=["GET", "POST"]),
    Route("/seats", shareable(seats.seats)),
    Route("/activities/{id}/dismiss", shareable(seats.dismiss), methods=["POST"]),
    Route("/sign-in", sign_in.sign_in, methods=["POST"]),
    Route("/auth/start", sign_in.oidc_start),
    Route("/auth/callback", sign_in.oidc_callback),
    Route("/sign-out", sign_in.sign_out, methods=["POST"]),
    Route("/problems/{slug}", board.explain),
]


class _Application(Starlette):
    def build_middleware_stack(self) -> ASGIApp:
        # RequestMiddleware handles every error, so Starlette's two error layers only cost time.
        return RequestMiddleware(self.router.app)


def create_app(settings: Settings) -> Starlette:
    """Create the application. Its lifespan opens the service as ``app.state.campus``."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with open_campus(settings) as campus:
            app.state.campus = campus
            yield

    return _Application(
        routes=[
            *routes(OPERATIONS),
            *PAGES,
            Mount(
                "/static",
                StaticFiles(directory=STATIC, packages=[("fencepost._core", "vendored")]),
                name="static",
            ),
        ],
        lifespan=lifespan,
    )
