"""The read-only pages. Their templates escape all stored text."""

import time
from datetime import UTC, datetime
from functools import partial
from typing import Final
from urllib.parse import quote, unquote, urlencode, urlsplit

from jinja2 import Environment, PackageLoader, StrictUndefined, pass_context
from jinja2.runtime import Context
from markupsafe import Markup
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from fencepost._core import validate
from fencepost._core.port import run_sync
from fencepost._core.text import printable
from fencepost.dashboard import outbox, reviewed_jobs
from fencepost.dashboard.monitor import MAX_ROWS, Monitor
from fencepost.dashboard.notices import NOT_DONE, NOTICES
from fencepost.dashboard.site import site_of
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.jobs.selection import PAGE_WIDTH, format_call
from fencepost.likes.protocol.marks import Mark
from fencepost.operations import journals, text
from fencepost.operations.journals import JournalRow, RejectedWrite, read_writes
from fencepost.operations.queues import QueueReport, read_queue

PAGE_SIZE: Final = 20
_VIEW: Final = ("state", "task", "match", "page", "after")


def _form_value(value: str) -> Markup:
    """Encode text so that a form submits it unchanged, even if it has control characters."""
    return Markup().join(Markup("&#%d;") % ord(character) for character in value)


@pass_context
def _moment(context: Context, seconds: float) -> str:
    """Format a Unix time in the site's zone, or in UTC if there is no site."""
    if not (seconds and (site := context["site"])):
        return text.utc(seconds)
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone(site.zone):%Y-%m-%d %H:%M:%S %Z}"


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
    moment=_moment,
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
    snapshot = await monitor.snapshot()
    backlog = await outbox.read_backlog(request, snapshot.queues)
    # The server has no trace of a queue whose jobs have all stayed in the outbox.
    unlisted = sorted(backlog.queues.keys() - {queue.queue for queue in snapshot.queues})
    others = [await monitor.run(read_queue, monitor.client, name) for name in unlisted[:MAX_ROWS]]
    queues = [*snapshot.queues, *others]
    return render(request, "overview.html", snapshot=snapshot, queues=queues, backlog=backlog)


async def queue_summary(request: Request) -> Response:
    """Return the live part of a queue's page. The job list stays still while someone reads it."""
    await request.app.state.monitor.snapshot()  # Adds a sample to the charts.
    report = await requested_queue(request)
    backlog = await outbox.read_backlog(request, [report], only=report.queue)
    return render(request, "_queue_summary.html", queue=report, backlog=backlog)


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


def problem(request: Request, error: Exception) -> Response:
    """Show an HTTP error or a fencepost error."""
    # The access policy has checked the origin of an action, so its referrer is the dashboard's page.
    referrer = urlsplit(request.headers.get("referer", "") if request.method == "POST" else "")
    back = referrer.path and f"/{referrer.path.lstrip('/')}?{referrer.query}"
    status, message = describe_error(error)
    # The outbox fills while the server is down. Without a site, this reads nothing and never waits.
    is_down = isinstance(error, Unavailable | OutcomeUnknown)
    backlog = (
        run_sync(outbox.read_backlog(request, [], is_up=False)) if is_down else outbox.Backlog()
    )
    response = render(request, "problem.html", status, back=back, message=message, backlog=backlog)
    if isinstance(error, HTTPException):
        response.headers.update(error.headers or {})
    return response


def describe_error(error: Exception) -> tuple[int, str]:
    """Return the status and the message for an HTTP error or a fencepost error."""
    if isinstance(error, HTTPException):
        return error.status_code, error.detail
    if isinstance(error, Refused):
        return 400, f"Invalid request: {error}"
    return 503, f"The call to the server failed: {error}"


async def requested_queue(request: Request) -> QueueReport:
    """Read the queue in the ``name`` parameter, or respond with 404."""
    monitor: Monitor = request.app.state.monitor
    report = await monitor.run(read_queue, monitor.client, request.query_params.get("name", ""))
    if not (report.exists or outbox.has_rows(request, report.queue)):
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
    state, site = request.app.state, site_of(request)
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
        site=site,
        csrf_input=Markup(site.csrf_input if site else ""),  # noqa: S704 (the site escapes it)
        now=time.time(),
        notice=NOTICES.get(done) or NOT_DONE.get(done),
        is_warning=done in NOT_DONE,
        **values,
    )
    return HTMLResponse(page, status)
