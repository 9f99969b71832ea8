"""The pages that list, search and show jobs.

A plain visit reads one page of jobs. Searches and counts run only on request, and are bounded,
because a hosted server can bill each command.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from fencepost._core import validate
from fencepost.dashboard import outbox, pages, reviewed_jobs
from fencepost.dashboard.monitor import Monitor
from fencepost.dashboard.pages import PAGE_SIZE, count_pages, render, requested_queue
from fencepost.dashboard.site import site_of
from fencepost.errors import Refused
from fencepost.jobs import JobStatus, history, inspect
from fencepost.jobs.inspect import FoundJob, HistoryEntry
from fencepost.jobs.listing import closest_tasks, declared_tasks, is_suggested, rank_tasks
from fencepost.jobs.scripts import SNOOZED
from fencepost.jobs.search import Cursor, Progress, Search
from fencepost.jobs.selection import Selection, format_arguments, own_call
from fencepost.operations.jobs import read_causes, read_current_error, read_job, unrunnable
from fencepost.operations.queues import QueueReport, queue_context

MAX_EXAMINED: Final = 100_000
_MAX_SKIPPED: Final = 5000  # The delayed jobs that a plain visit may pass to find retrying ones.
_MAX_BYTES: Final = 64 << 20
# The states that each tab reads. The backlog comes last, so that it cannot hide the others.
_TABS: Final = {
    **{state: [state] for state in inspect.STATES},
    "retrying": ["running", "due", "ready"],
    "unfinished": ["dead", "running", "due", "ready"],
}


@dataclass(slots=True)
class Listing:
    """The content of a tab.

    Attributes:
        pages: Number of pages, or 0 if it is unknown.
        next: The query parameters of the next page, if there may be one.
        stopped_at: Number of jobs or events after which a search stopped early, or 0.
        tasks: Number of jobs per task in the whole tab, if they have been counted.
        count_stopped_at: Number of jobs or events after which that count stopped early, or 0.
        since: Unix time of the history's oldest event on the last page of attempts, or 0.
        other_tasks: The closest names, if the search names a task that the queue does not know.
        more_in_outbox: Whether the outbox may have further matches, which its own tab lists.
    """

    jobs: list[FoundJob] = field(default_factory=list)
    attempts: list[HistoryEntry] = field(default_factory=list)
    page: int = 1
    pages: int = 0
    next: dict[str, object] = field(default_factory=dict)
    stopped_at: int = 0
    tasks: Counter[str] | None = None
    count_stopped_at: int = 0
    since: float = 0.0
    other_tasks: list[str] = field(default_factory=list)
    more_in_outbox: bool = False


async def queue(request: Request) -> Response:
    """Show one queue, and a page of the selected jobs in one tab."""
    monitor: Monitor = request.app.state.monitor
    report = await requested_queue(request)
    page = pages.requested_page(request)
    filters = requested_filters(request)
    backlog = await outbox.read_backlog(request, [report], only=report.queue)
    waiting = backlog.of(report.queue)
    first_tab = "unfinished" if filters else _first_tab(report, waiting)
    tab = request.query_params.get("state", first_tab)
    validate.choice("state", tab, [*_TABS, "finished", outbox.STATE])
    counting = request.query_params.get("count") == "1"
    search = _requested_search(request, report, _TABS.get(tab, []), tab == "retrying")
    # Jobs move from the outbox to the queue, so reading in that order misses none.
    undelivered = outbox.Matches([], 0, None)
    if tab == outbox.STATE or (tab == "unfinished" and search.after is None):
        after = _row_number(search.after)
        undelivered = outbox.search(request, report.queue, search.selection, PAGE_SIZE, after)
    if tab == outbox.STATE:
        listing = _list_outbox(undelivered)
    elif tab == "finished":
        listing = await monitor.run(_list_attempts, search, page, counting)
    else:
        if filters or tab not in inspect.STATES:
            listing = await monitor.run(_list_matches, search, report)
        else:
            listing = await monitor.run(_list_state, search, getattr(report, tab), page)
        if counting and listing.tasks is None:
            listing.tasks, progress = await monitor.run(replace(search, after=None).count)
            listing.count_stopped_at = progress.examined if progress.cursor else 0
        _add_undelivered(listing, undelivered)
    suggestions = await _suggestions(request, search, listing)
    if "task" in filters and not (listing.jobs or listing.attempts or listing.stopped_at):
        listing.other_tasks = await _other_tasks(request, search, filters["task"], suggestions)
    client = monitor.client
    causes = await monitor.run(read_causes, client, report) if report.retrying else []
    error = await monitor.run(read_current_error, client, report) if report.retrying else None
    return render(
        request,
        "queue.html",
        queue=report,
        backlog=backlog,
        suggestions=sorted(suggestions),
        unrunnable=unrunnable(causes, error),
        last_error=error,
        state=tab,
        filters=filters,
        selection=search.selection,
        listing=listing,
        bulk_actions=_bulk_actions(listing, report, search),
        view=pages.requested_view(request) | filters | {"state": tab, "page": listing.page},
        continued=search.after is not None,
        bulk_notice=reviewed_jobs.notice(request.query_params),
    )


async def _suggestions(request: Request, search: Search, listing: Listing) -> set[str]:
    """Return the tasks that the search form offers. This reads no further job."""
    names = await request.app.state.monitor.run(declared_tasks, search.io, search.queue)
    names.update(own_call(job.body).task for job in listing.jobs)
    names.update(listing.tasks or ())
    if site := site_of(request):
        names.update(site.tasks)
    return set(filter(is_suggested, names))


async def _other_tasks(request: Request, search: Search, task: str, known: set[str]) -> list[str]:
    """Return the closest names, unless the queue or the site knows this one."""
    if task in known:
        return []
    monitor: Monitor = request.app.state.monitor
    closest = await monitor.run(closest_tasks, search.io, search.queue, task, MAX_EXAMINED)
    containing = {name for name in known if task.casefold() in name.casefold()}
    return rank_tasks(task, {*closest, *containing})


def _list_outbox(undelivered: outbox.Matches) -> Listing:
    listing = Listing(undelivered.jobs, tasks=Counter())
    if undelivered.after is not None:
        listing.next = _continuation(Progress(0, Cursor(0, undelivered.after, "-")))
        listing.stopped_at = undelivered.examined if len(undelivered.jobs) < PAGE_SIZE else 0
    return listing


def _row_number(cursor: Cursor | None) -> int:
    return int(min(max(cursor.score, 0), 2**62)) if cursor else 0


def _add_undelivered(listing: Listing, undelivered: outbox.Matches) -> None:
    """Put the outbox's matches first, except those that have reached the queue meanwhile."""
    delivered = {job.summary.id for job in listing.jobs}
    jobs = [job for job in undelivered.jobs if job.summary.id not in delivered]
    listing.jobs[:0] = jobs
    listing.more_in_outbox = undelivered.after is not None
    if listing.tasks is not None:
        listing.tasks.update(own_call(job.body).task for job in jobs)


def _first_tab(report: QueueReport, waiting: outbox.Waiting) -> str:
    """Return the most urgent tab that has jobs."""
    if waiting.is_stuck and not report.dead:
        return outbox.STATE
    states = ["dead", "ready", "retrying", "running", "due"]
    if report.due - report.retrying > _MAX_SKIPPED:
        states.remove("retrying")
    return next((state for state in states if getattr(report, state)), "ready")


async def _list_state(search: Search, total: int, page: int) -> Listing:
    [state] = search.states
    page_count = count_pages(total)
    page = min(page, page_count)
    offset = (page - 1) * PAGE_SIZE
    found = await inspect.list_with_bodies(search.io, search.queue, state, PAGE_SIZE, offset)
    return Listing(
        found,
        page=page,
        pages=page_count,
        next={"page": page + 1} if page < page_count else {},
        tasks=Counter(own_call(job.body).task for job in found) if page_count == 1 else None,
    )


async def _list_matches(search: Search, report: QueueReport) -> Listing:
    # Once all retrying jobs have been found, the rest of the queue need not be read.
    limit = min(PAGE_SIZE, report.retrying) if search.failed_only else PAGE_SIZE
    found, progress = await search.find(limit)
    listing = Listing(found)
    if progress.cursor and not (search.failed_only and len(found) == report.retrying):
        listing.next = _continuation(progress)
        listing.stopped_at = progress.examined if len(found) < limit else 0
    elif search.after is None:
        listing.tasks = Counter(own_call(job.body).task for job in found)
    return listing


async def _list_attempts(search: Search, page: int, counting: bool) -> Listing:
    limit = MAX_EXAMINED + 1 if counting else page * PAGE_SIZE + 1
    events = await history.attempts(search.io, search.queue, search.selection, limit, MAX_EXAMINED)
    page = min(page, count_pages(len(events.entries)))
    end = page * PAGE_SIZE
    listing = Listing(attempts=events.entries[end - PAGE_SIZE : end], page=page)
    stopped_at = events.examined if events.stopped else 0
    if len(events.entries) > end:
        listing.next = {"page": page + 1}
    else:
        listing.stopped_at = stopped_at
        listing.since = events.since
    if len(events.entries) < limit:
        listing.tasks = Counter(entry.task for entry in events.entries)
        listing.count_stopped_at = stopped_at
    return listing


def _bulk_actions(listing: Listing, report: QueueReport, search: Search) -> list[str]:
    """Return the bulk actions that may apply to a search, on this page or on a later one."""
    states = {
        job.state
        for job, _, _ in listing.jobs
        if job.state == "dead" or job.counts.reason not in ("", SNOOZED)
    }
    if listing.next and report.retrying:
        states |= set(search.states) - {"dead"}
    return [action for action, changed in reviewed_jobs.ACTIONS.items() if states & set(changed)]


async def job(request: Request) -> Response:
    """Show one job's arguments, attempts and traceback."""
    monitor: Monitor = request.app.state.monitor
    name = request.query_params.get("name", "")
    id = request.query_params.get("id", "")
    context = queue_context(monitor.client, name)
    undelivered = outbox.find(request, name, id)  # A relay moves it from there to the queue.
    report = await monitor.run(read_job, monitor.client.port, context, id, MAX_EXAMINED)
    if undelivered and report.call is None:
        status = JobStatus(outbox.STATE, undelivered.summary.at)
        report = replace(report, status=status, call=own_call(undelivered.body))
    if not (report.known or report.events.stopped):
        return await _job_left(request, name, id)
    arguments = format_arguments(report.call) if report.call else []
    return render(request, "job.html", name=name, job=report, arguments=arguments)


async def _job_left(request: Request, name: str, id: str) -> Response:
    """Say that a job is gone. That is no error if a list has linked it, as after Back."""
    monitor: Monitor = request.app.state.monitor
    was_listed = "state" in request.query_params
    if not was_listed:
        await requested_queue(request)  # The name of the queue may be the mistake.
    context = queue_context(monitor.client, name)
    return render(
        request,
        "job_left.html",
        200 if was_listed else 404,
        name=name,
        id=id,
        was_listed=was_listed,
        has_queue=await monitor.run(inspect.exists, monitor.client.port, context),
    )


async def review(request: Request) -> Response:
    """Show the dead or retrying jobs that a bulk action would change, and ask for confirmation."""
    monitor: Monitor = request.app.state.monitor
    if not request.app.state.actions:
        raise HTTPException(403, "This dashboard is read-only.")
    action = request.query_params.get("action", "")
    validate.choice("action", action, [*reviewed_jobs.ACTIONS])
    if not (filters := requested_filters(request)):
        raise Refused("pass task or match to select the jobs")
    report = await requested_queue(request)
    states = reviewed_jobs.ACTIONS[action]
    dead = "dead" in states
    search = _requested_search(request, report, states, failed_only=not dead)
    search = replace(search, to_cancel=action == "cancel")
    found, progress = await monitor.run(search.find, reviewed_jobs.MAX_JOBS)
    # Thousands of rows would block the event loop of an application that mounts the dashboard.
    return await monitor.block(
        render,
        request,
        "review.html",
        queue=report,
        action=action,
        filters=filters,
        selection=search.selection,
        kind="dead" if dead else "retrying",
        jobs=found,
        tasks=Counter(own_call(job.body).task for job in found),
        reviewed=reviewed_jobs.encode(found, dead=dead),
        examined=progress.examined,
        total=sum(getattr(report, state) for state in states),
        next=_continuation(progress),
    )


def requested_filters(request: Request) -> dict[str, str]:
    """Return ``task`` and ``match`` without surrounding spaces, except those that are blank."""
    values = {name: request.query_params.get(name, "").strip() for name in ("task", "match")}
    return {name: value for name, value in values.items() if value}


def _requested_search(
    request: Request, report: QueueReport, states: Sequence[str], failed_only: bool
) -> Search:
    client = request.app.state.monitor.client
    after = request.query_params.get("after")
    return Search(
        client.port,
        queue_context(client, report.queue),
        states,
        Selection(**requested_filters(request)),
        failed_only=failed_only,
        after=_parse_cursor(after) if after else None,
        max_jobs=MAX_EXAMINED,
        max_bytes=_MAX_BYTES,
    )


def _continuation(progress: Progress) -> dict[str, object]:
    return {"after": " ".join(map(str, progress.cursor))} if progress.cursor else {}


def _parse_cursor(text: str) -> Cursor:
    invalid = Refused("after must come from a link of the dashboard")
    try:
        part, score, id = text.split(" ")
        cursor = Cursor(int(part), float(score), id)
    except ValueError:
        raise invalid from None
    if cursor.part < 0 or math.isnan(cursor.score):
        raise invalid
    return cursor
