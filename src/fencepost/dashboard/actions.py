"""The requests that change data. Each is logged and redirects to the page that shows its result."""

from __future__ import annotations

import logging
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from fencepost.dashboard.monitor import Monitor
from fencepost.dashboard.pages import requested_page, requested_queue
from fencepost.dashboard.queries.cache import invalidate
from fencepost.dashboard.queries.queues import queue_context
from fencepost.dashboard.render import url
from fencepost.jobs import protocol
from fencepost.jobs.task import stored_id

log: Final = logging.getLogger("fencepost.dashboard")


async def perform(request: Request) -> Response:
    """Run the action that the path names, if actions are enabled."""
    if not request.app.state.actions:
        raise HTTPException(403, "This dashboard is read-only. Nothing was changed.")
    monitor, action = request.app.state.monitor, request.path_params["action"]
    if action in ("pause", "resume"):
        target = await _change_queue(request, monitor, action)
    elif action in ("retry", "discard"):
        target = await _change_dead_job(request, monitor, action)
    elif action == "invalidate":
        target = await _invalidate(request, monitor)
    else:
        raise HTTPException(404)
    peer = request.client.host if request.client else None
    log.info("%s %r requested by %r", action, dict(request.query_params), peer)
    return RedirectResponse(target, 303)


async def _change_queue(request: Request, monitor: Monitor, action: str) -> str:
    client, name = monitor.client, (await requested_queue(request)).queue
    await monitor.run(protocol.pause, client.port, queue_context(client, name), action == "pause")
    return url(request, "/queue", name=name, done=action)


async def _change_dead_job(request: Request, monitor: Monitor, action: str) -> str:
    client, name = monitor.client, (await requested_queue(request)).queue
    ids, page = [stored_id(request.query_params.get("id", ""))], requested_page(request)
    operation = protocol.replay if action == "retry" else protocol.discard
    changed = await monitor.run(operation, client.port, queue_context(client, name), ids)
    done = action if changed else "unchanged"
    return url(request, "/queue", name=name, state="dead", page=page, done=done)


async def _invalidate(request: Request, monitor: Monitor) -> str:
    name, key = request.query_params.get("name", ""), request.query_params.get("key", "")
    outcomes = await monitor.run(invalidate, monitor.client, name, [key])
    return url(request, "/cache", name=name, key=key, done=outcomes[key])
