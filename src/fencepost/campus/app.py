"""The application: routes, the front door, and a lifespan that opens and closes the service."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles

from fencepost.campus.api.activities import OPERATIONS
from fencepost.campus.pages import board as pages
from fencepost.campus.startup import open_campus
from fencepost.campus.web.middleware import RequestMiddleware
from fencepost.campus.web.operations import routes
from fencepost.campus.web.render import STATIC

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.types import ASGIApp

    from fencepost.campus.settings import Settings


class _Application(Starlette):
    def build_middleware_stack(self) -> ASGIApp:
        # RequestMiddleware handles every error, so Starlette's two error layers only cost time.
        return RequestMiddleware(self.router)


def create_app(settings: Settings) -> Starlette:
    """The ASGI application; everything is opened in its lifespan, as ``app.state.campus``."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        async with open_campus(settings) as campus:
            app.state.campus = campus
            yield

    return _Application(
        routes=[
            *routes(OPERATIONS),
            *pages.ROUTES,
            Mount("/static", StaticFiles(directory=STATIC), name="static"),
        ],
        lifespan=lifespan,
    )
