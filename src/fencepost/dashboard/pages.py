"""The read-only pages. Their templates escape all stored text."""

import re
import time
from functools import partial
from typing import Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from fencepost._core import validate
from fencepost._core.text import printable
from fencepost.dashboard import reviewed_jobs
from fencepost.dashboard.monitor import Monitor
from fencepost.errors import Refused
from fencepost.jobs.selection import PAGE_WIDTH, format_call
from fencepost.likes.protocol.marks import Mark
from fencepost.operations import journals, text
from fencepost.operations.cache import explain, find_similar, meant_key, meant_name
from fencepost.operations.journals import JournalRow, RejectedWrite, read_writes
from fencepost.operations.queues import QueueReport, read_queue

PAGE_SIZE: Final = 20
_VIEW: Final = ("state", "task", "match", "page", "after")
_HOT_KEY: Final = re.compile(r"(cache|likes):([^:]+):.")
_NO_CACHE_KEYS: Final = {
    r"^\s*likes:[^:]+:.": "it is an item of a like cache, which this page cannot explain.",
    r"~[0-9a-f]{16}\s*$": "its end is a hash. Enter the whole key instead.",
}
# A redirect carries only the code of its notice, so a link cannot supply a message of its own.
_NOTICES: Final = {
    "pause": "The queue was paused. Running jobs continue.",
    "retry-now": "All jobs that were waiting for a retry are now due.",
    "run": "The job is now due.",
    "not-run": "Nothing was changed. The job has started, ended or changed meanwhile.",
    "run-schedule": "A run of the schedule is now due.",
    "running": "Nothing was changed. The schedule is already running.",
    "resume": "The queue was resumed.",
    "retry": "The job was replayed.",
    "expired": "The job has expired, so it stays dead. If it should still run, send it again. "
    "Otherwise discard it.",
    "discard": "The job was discarded.",
    "replaced": "Nothing was changed, because this is no longer the job that the page showed. "
    "Check its arguments and its error.",
    "unchanged": "Nothing was changed. The job may already have been replayed or discarded.",
    "cancelled": "The job was cancelled.",
    "stopped": "The job was cancelled. Its handler may continue until its worker notices.",
    "started": "Nothing was changed. The job has started meanwhile; cancel it again to stop it.",
    "changed": "The job was not cancelled, because it has changed meanwhile. Check its arguments.",
    "ended": "Nothing was changed. The job has finished or died meanwhile.",
    "saved": "The selected dead letters were saved to the database.",
    "partly-saved": "Some dead letters were saved to the database. The others are listed below.",
    "none-saved": "Nothing was saved. The database still rejects the selected changes, or newer "
    "ones have replaced them.",
    "requeued": "The selected dead letters are back in the journal. A flusher will save them.",
    "discarded": "The selected dead letters were discarded.",
    "gone": "Nothing was changed. The selected dead letters no longer exist, or newer ones "
    "have replaced them.",
    "invalidated": "The entry was invalidated.",
    "missing": "There was no entry. Any load in progress was revoked.",
    "unsaved": "The entry was kept, because its value has not reached the database.",
}


def _form_value(value: str) -> Markup:
    """Encode text so that a form submits it unchanged, even if it has control characters."""
    return Markup().join(Markup("&#%d;") % ord(character) for character in value)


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
    counted=text.counted,
    describe_change=journals.describe_change,
    duration=text.duration,
    form_value=_form_value,
    skipped_runs=text.skipped_runs,
    utc=text.utc,
    number="{:,.0f}".format,
    unquote=unquote,
    without_sql=text.without_sql,
)
_templates.globals.update(
    format_call=partial(format_call, width=PAGE_WIDTH),
    key_summary=text.key_summary,
    key_facts=text.key_facts,
)


async def overview(request: Request) -> Response:
    """Show queues, flush lag, hot keys, locks and leaders."""
    monitor: Monitor = request.app.state.monitor
    return render(request, "overview.html", snapshot=await monitor.snapshot())


async def queue_summary(request: Request) -> Response:
    """Return the live part of a queue's page. The job list stays still while someone reads it."""
    await request.app.state.monitor.snapshot()  # Adds a sample to the charts.
    return render(request, "_queue_summary.html", queue=await requested_queue(request))


async def journal(request: Request) -> Response:
    """Show one journal and a page of its dead letters."""
    monitor: Monitor = request.app.state.monitor
    row = await requested_journal(request)
    page_count = count_pages(row.dead_letters)
    page = min(requested_page(request), page_count)
    # The bulk actions name each dead letter, so they have the same limit as those on jobs.
    named = reviewed_jobs.MAX_JOBS if request.app.state.actions else 0
    letters: list[Mark] | list[RejectedWrite]
    if row.kind == "likes":
        letters = await monitor.run(journals.read_likes, monitor.client, row.name, row.shards)
    else:
        limit = max(page * PAGE_SIZE, named + 1)
        letters = await monitor.run(read_writes, monitor.client, row.name, limit)
    return render(
        request,
        "journal.html",
        journal=row,
        letters=letters[(page - 1) * PAGE_SIZE : page * PAGE_SIZE],
        ids=[letter.id for letter in letters[:named]],
        has_more=len(letters) > named,
        page=page,
        pages=page_count,
    )


async def journal_summary(request: Request) -> Response:
    """Return the live part of a journal's page."""
    return render(request, "_journal_summary.html", journal=await requested_journal(request))


async def cache(request: Request) -> Response:
    """Explain one cache key."""
    monitor: Monitor = request.app.state.monitor
    name, key = request.query_params.get("name", ""), request.query_params.get("key", "")
    # A name from "Hot keys" includes the name of its cache, and can be pasted into either field.
    if not key and _HOT_KEY.match(name.strip()):
        name, key = "", name
    hot = _HOT_KEY.match(key.strip())
    if hot and not name.strip():
        name = unquote(hot[2])
    name = await monitor.run(meant_name, monitor.client, name)
    report = None
    if name and key:
        key = await monitor.run(meant_key, monitor.client, name, key)
        report = await monitor.run(explain, monitor.client, name, key)
        # The name may be left from the previous lookup. An action's result stays with its own key.
        if hot and hot[1] == "cache" and report.is_missing and "done" not in request.query_params:
            owner, own_key = unquote(hot[2]), hot.string[hot.end(2) + 1 :]
            found = await monitor.run(explain, monitor.client, owner, own_key)
            if owner != name and not found.is_missing:
                name, key, report = owner, own_key, found
    missing = [key] if report and report.is_missing else []
    similar = await monitor.run(find_similar, monitor.client, name, missing)
    reasons = [why for form, why in _NO_CACHE_KEYS.items() if missing and re.search(form, key)]
    remark = f"If you copied this from “Hot keys”, {reasons[0]}" if reasons else ""
    return render(
        request, "cache.html", name=name, key=key, report=report, similar=similar, remark=remark
    )


def problem(request: Request, error: Exception) -> Response:
    """Show an HTTP error or a fencepost error."""
    # The access policy has checked the origin of an action, so its referrer is the dashboard's page.
    referrer = urlsplit(request.headers.get("referer", "") if request.method == "POST" else "")
    back = referrer.path and f"/{referrer.path.lstrip('/')}?{referrer.query}"
    show = partial(render, request, "problem.html", back=back)
    if isinstance(error, HTTPException):
        response = show(error.status_code, message=error.detail)
        response.headers.update(error.headers or {})
        return response
    if isinstance(error, Refused):
        return show(400, message=f"Invalid request: {error}")
    return show(503, message=f"The call to the server failed: {error}")


async def requested_queue(request: Request) -> QueueReport:
    """Read the queue in the ``name`` parameter, or respond with 404."""
    monitor: Monitor = request.app.state.monitor
    report = await monitor.run(read_queue, monitor.client, request.query_params.get("name", ""))
    if not report.exists:
        raise HTTPException(404, f"There is no queue {report.queue!r} in this namespace.")
    return report


async def requested_journal(request: Request) -> JournalRow:
    """Return the journal in the ``kind`` and ``name`` parameters, or respond with 404."""
    monitor: Monitor = request.app.state.monitor
    kind, name = request.query_params.get("kind", ""), request.query_params.get("name", "")
    snapshot = await monitor.snapshot()
    for row in snapshot.journals:
        if (row.kind, row.name) == (kind, name):
            return row
    message = f"No journal {name!r} was found in this namespace."
    raise HTTPException(404, " ".join([message, *snapshot.warnings]))


def count_pages(rows: int) -> int:
    """Return the number of pages for a list. An empty list has one."""
    return max(1, (rows + PAGE_SIZE - 1) // PAGE_SIZE)


def requested_page(request: Request) -> int:
    """Return the ``page`` parameter, which starts at 1."""
    try:
        return validate.integer("page", int(request.query_params.get("page", "1")), 1)
    except ValueError:
        raise Refused("page must be a positive integer") from None


def requested_view(request: Request) -> dict[str, str]:
    """Return the tab, the search and the page of a job list. Links and actions pass them on."""
    return {name: value for name in _VIEW if (value := request.query_params.get(name))}


def url(request: Request, path: str, **query: object) -> str:
    """Return a link below the mount point. Names go in the query, where any character is safe."""
    prefix = quote(request.scope.get("root_path", "").rstrip("/"))
    return f"{prefix}{path}?{urlencode(query)}" if query else f"{prefix}{path}"


def render(request: Request, template: str, status: int = 200, **values: object) -> HTMLResponse:
    """Return a page. Every template also receives the values that the layout needs."""
    state = request.app.state
    values.setdefault("view", requested_view(request))
    done, queue = request.query_params.get("done", ""), values.get("queue")
    if isinstance(queue, QueueReport) and done == ("resume" if queue.paused else "pause"):
        done = ""  # Somebody has undone it.
    page = _templates.get_template(template).render(
        url=partial(url, request),
        namespace=state.monitor.client.namespace,
        location=state.monitor.client.location,
        chart=state.monitor.history.chart,
        actions=state.actions,
        admin_url=getattr(state, "admin_url", ""),
        csrf_input=Markup(getattr(state, "csrf_input", "")),  # noqa: S704 (the site escapes it)
        now=time.time(),
        notice=_NOTICES.get(done),
        **values,
    )
    return HTMLResponse(page, status)
