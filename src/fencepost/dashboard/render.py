"""Render templates, with all stored text escaped."""

from __future__ import annotations

import time
from functools import partial
from typing import Final
from urllib.parse import quote, unquote, urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse

from fencepost._core.text import printable
from fencepost.dashboard import text
from fencepost.dashboard.queries.queues import format_call

# A redirect carries only the code of its notice, so a link cannot supply a message of its own.
_NOTICES: Final = {
    "pause": "The queue was paused. Running jobs continue.",
    "resume": "The queue was resumed.",
    "retry": "The job was requeued.",
    "discard": "The job was discarded.",
    "unchanged": "Nothing was changed. The job may already have been retried or discarded.",
    "saved": "The selected dead letters were saved to the database.",
    "partly-saved": "Some dead letters were saved to the database. The others are listed below.",
    "none-saved": "Nothing was saved. The database still rejects the selected changes, or newer "
    "ones have replaced them.",
    "requeued": "The selected dead letters are back in the journal. A flusher will save them.",
    "discarded": "The selected dead letters were discarded.",
    "gone": "Nothing was changed. The selected dead letters no longer exist.",
    "invalidated": "The entry was invalidated.",
    "missing": "There was no entry. Any load in progress was revoked.",
    "unsaved": "The entry was kept, because its value has not reached the database.",
}

_templates: Final = Environment(
    loader=PackageLoader("fencepost.dashboard"),
    autoescape=True,
    # HTML escaping alone would let control characters hide or reorder the text around them.
    finalize=lambda value: value if isinstance(value, Markup) else printable(value),
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_templates.filters.update(
    duration=text.duration,
    utc=text.utc,
    number="{:,.0f}".format,
    unquote=unquote,
    without_sql=text.without_sql,
)
_templates.globals.update(
    format_call=format_call, key_summary=text.key_summary, key_facts=text.key_facts
)


def url(request: Request, path: str, **query: object) -> str:
    """Return a link below the mount point. Names go in the query, where any character is safe."""
    prefix = quote(request.scope.get("root_path", "").rstrip("/"))
    return f"{prefix}{path}?{urlencode(query)}" if query else f"{prefix}{path}"


def render(request: Request, template: str, status: int = 200, **values: object) -> HTMLResponse:
    """Return a page. Every template also receives the values that the layout needs."""
    state = request.app.state
    page = _templates.get_template(template).render(
        url=partial(url, request),
        namespace=state.monitor.client.namespace,
        location=state.monitor.client.location,
        chart=state.monitor.history.chart,
        actions=state.actions,
        now=time.time(),
        notice=_NOTICES.get(request.query_params.get("done", "")),
        **values,
    )
    return HTMLResponse(page, status)
