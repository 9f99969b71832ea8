"""The requests that change data. Each is logged and redirects to the page that shows its result."""

import logging
import re
from functools import partial
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from fencepost._context import ClientContext
from fencepost._core.keys import like_shard
from fencepost._core.text import printable
from fencepost.cache.protocol import dead_letters
from fencepost.dashboard import outbox, pages, reviewed_jobs
from fencepost.dashboard.monitor import Monitor
from fencepost.dashboard.notices import ACTIONS
from fencepost.dashboard.pages import requested_view, url
from fencepost.dashboard.site import site_of
from fencepost.errors import OutcomeUnknown, Refused, Unavailable
from fencepost.jobs import CancelResult, QueueOptions, inspect, protocol
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.chains.cancel import cancel as cancel_job
from fencepost.jobs.cron import registry
from fencepost.jobs.dead import replay_dead
from fencepost.jobs.task import stored_id
from fencepost.likes.protocol.remote_replay import Action, send
from fencepost.operations import journals
from fencepost.operations.cache import invalidate

log: Final = logging.getLogger("fencepost.dashboard")


async def perform(request: Request) -> Response:
    """Run the action that the path names, if actions are enabled."""
    if not request.app.state.actions:
        raise HTTPException(403, "This dashboard is read-only. Nothing was changed.")
    monitor, action = request.app.state.monitor, request.path_params["action"]
    pages.requested_page(request)  # The page of the result must not fail.
    site = site_of(request)
    peer = site.user if site else request.client and request.client.host
    # An action that fails may still have been applied, so it is logged first.
    log.info("%s %r requested by %r", printable(action), dict(request.query_params), peer)
    if action in ("pause", "resume", "retry-now"):
        target = await _change_queue(request, monitor, action)
    elif action in ("retry", "discard"):
        target = await _change_dead_job(request, monitor, action)
    elif action in ("replay-dead-letters", "discard-dead-letters"):
        target = await _change_dead_letters(request, monitor, action.partition("-")[0])
    elif action in ("replay-jobs", "discard-jobs", "run-jobs", "cancel-jobs"):
        target = await _change_reviewed_jobs(request, monitor, action)
    elif action == "run":
        target = await _run_job(request, monitor)
    elif action == "cancel":
        target = await _cancel(request, monitor)
    elif action == "run-schedule":
        target = await _run_schedule(request, monitor)
    elif action == "invalidate":
        target = await _invalidate(request, monitor)
    else:
        raise HTTPException(404)
    return RedirectResponse(target, 303)


def not_done(request: Request, action: str) -> Response:
    """Lead back to the page of an action that a sign-in page has interrupted, and say so there."""
    if action not in ACTIONS:
        raise HTTPException(404)
    query, (_, place) = request.query_params, ACTIONS[action]
    names = {"queue": ["name", "id"], "journal": ["kind", "name"], "cache": ["name", "key"]}[place]
    target = {name: query[name] for name in names if name in query} | requested_view(request)
    path = "/job" if "id" in target else f"/{place}"
    return RedirectResponse(url(request, path, **target, done=f"not-done-{action}"), 303)


async def _open_queue(request: Request, monitor: Monitor) -> QueueBinding:
    report = await pages.requested_queue(request)
    return QueueBinding(monitor.client, report.queue, QueueOptions())


async def _change_queue(request: Request, monitor: Monitor, action: str) -> str:
    io, queue = monitor.client.port, await _open_queue(request, monitor)
    if action == "retry-now":
        await monitor.run(protocol.retry_now, io, queue.context)
    else:
        await monitor.run(protocol.pause, io, queue.context, action == "pause")
    return await _back_to_list(request, queue, done=action)


async def _run_schedule(request: Request, monitor: Monitor) -> str:
    queue, schedule = await _open_queue(request, monitor), request.query_params.get("schedule", "")
    _, ready = await monitor.run(registry.run_now, monitor.client.port, queue.context, schedule)
    return await _back_to_list(request, queue, done="run-schedule" if ready else "running")


async def _change_dead_job(request: Request, monitor: Monitor, action: str) -> str:
    io, queue = monitor.client.port, await _open_queue(request, monitor)
    id, died = request.query_params.get("id", ""), request.query_params.get("died", "")
    if not re.fullmatch("[0-9]{1,15}", died):
        raise Refused("died must come from the dashboard; reload the job's page")
    bulk_action = "replay-jobs" if action == "retry" else "discard-jobs"
    counts = await monitor.run(_apply_to_reviewed_jobs, queue, bulk_action, {id: died})
    if counts.get("replayed") or counts.get("discarded"):
        return await _back_to_list(request, queue, done=action)
    status = await monitor.run(protocol.status, io, queue.context, stored_id(id))
    if status.state == "dead" and round(status.at * 1000) != int(died):
        return _to_job(request, queue, id, "replaced")
    done = "expired" if counts.get("expired") else "unchanged"
    return await _back_to_list(request, queue, done=done)


async def _change_reviewed_jobs(request: Request, monitor: Monitor, action: str) -> str:
    queue = await _open_queue(request, monitor)
    versions = await reviewed_jobs.read(request, dead=action in ("replay-jobs", "discard-jobs"))
    log.info("%s applies to %d jobs of queue %r", action, len(versions), queue.name)
    counts = await monitor.run(_apply_to_reviewed_jobs, queue, action, versions)
    counts["skipped"] = len(versions) - sum(counts.values())
    nonzero = {name: count for name, count in counts.items() if count}
    return await _back_to_list(request, queue, **nonzero)


async def _apply_to_reviewed_jobs(
    queue: QueueBinding, action: str, versions: dict[str, str]
) -> dict[str, int]:
    """Change the jobs that still have their versions, and return the number with each result."""
    io = queue.client.port
    stored = {stored_id(id): version for id, version in versions.items()}
    if action == "run-jobs":
        return {"ready": await protocol.run_listed(io, queue.context, stored)}
    if action == "cancel-jobs":
        return {"cancelled": await protocol.cancel_listed(io, queue.context, stored)}
    if action == "discard-jobs":
        jobs = [protocol.if_died_at(id, int(at_ms)) for id, at_ms in stored.items()]
        return {"discarded": await protocol.discard(io, queue.context, jobs)}
    died_ms = {id: int(at_ms) for id, at_ms in versions.items()}
    replayed, expired = await replay_dead(queue, list(died_ms), True, died_ms)
    return {"replayed": replayed, "expired": len(expired)}


async def _run_job(request: Request, monitor: Monitor) -> str:
    queue, query = await _open_queue(request, monitor), request.query_params
    job = {stored_id(query.get("id", "")): query.get("version", "")}
    is_due = await monitor.run(protocol.run_listed, monitor.client.port, queue.context, job)
    return await _back_to_list(request, queue, done="run" if is_due else "not-run")


async def _cancel(request: Request, monitor: Monitor) -> str:
    client, queue = monitor.client, await _open_queue(request, monitor)
    id = request.query_params.get("id", "")
    running = request.query_params.get("running") == "1"
    digest = request.query_params.get("digest", "")
    # The operator has not seen a job that died or was replaced after the page was loaded.
    cancel = partial(
        cancel_job, timeout=client._wire_options.timeout, keep_dead=True, digest=digest
    )
    result = await monitor.run(cancel, client.port, queue.context, stored_id(id), running)
    if result is CancelResult.RUNNING:
        return _to_job(request, queue, id, "started")
    if result is CancelResult.GONE:
        status = await monitor.run(protocol.status, client.port, queue.context, stored_id(id))
        if status.state in ("due", "ready", "running"):
            return _to_job(request, queue, id, "changed")
    return await _back_to_list(request, queue, done=result.value if result else "ended")


def _to_job(request: Request, queue: QueueBinding, id: str, done: str) -> str:
    """Return the link to a job that the operator must look at again."""
    return url(request, "/job", name=queue.name, id=id, **requested_view(request), done=done)


async def _back_to_list(request: Request, queue: QueueBinding, **result: object) -> str:
    """Return the link to the tab and the search from which an action was taken."""
    monitor: Monitor = request.app.state.monitor
    exists = await monitor.run(inspect.exists, monitor.client.port, queue.context)
    if not (exists or outbox.has_rows(request, queue.name)):
        await monitor.expire()  # A queue that has had no worker disappears with its last job.
        return url(request, "/", **result)
    return url(request, "/queue", name=queue.name, **requested_view(request), **result)


async def _change_dead_letters(request: Request, monitor: Monitor, action: Action) -> str:
    journal, query = await pages.requested_journal(request), request.query_params
    # The form names the versions that the page has listed, so later dead letters stay.
    listed = frozenset((await reviewed_jobs.form_field(request, "letters")).split())
    if not listed:
        raise Refused("letters must come from the dashboard; reload the list")
    if journal.kind == "likes":
        pair = (query["item"], query["user"]) if query.keys() >= {"item", "user"} else None
        done = await _change_likes(monitor, journal, action, pair, listed)
    else:
        done = await monitor.run(_change_writes, monitor.client, journal.name, action, listed)
    await monitor.expire()
    view = requested_view(request)
    return url(request, "/journal", kind=journal.kind, name=journal.name, **view, done=done)


async def _change_writes(
    client: ClientContext, name: str, action: Action, listed: frozenset[str]
) -> str:
    letters = [letter for letter in await journals.read_writes(client, name) if letter.id in listed]
    if action == "discard":
        return "discarded" if await journals.discard_writes(client, name, letters) else "gone"
    keys = [letter.key for letter in letters]  # They are hashed already, if they are long.
    count = await dead_letters.replay(client.port, await journals.write_shards(client, name), keys)
    return "requeued" if count else "gone"


async def _change_likes(
    monitor: Monitor,
    journal: journals.JournalRow,
    action: Action,
    pair: tuple[str, str] | None,
    listed: frozenset[str],
) -> str:
    """Pass the action to a flusher, and return the code of the notice."""
    client = monitor.client
    first = like_shard(client.namespace, journal.name, 0)
    try:
        count = await monitor.run(send, client.port, first, action, pair, listed)
    except (Unavailable, OutcomeUnknown) as error:
        raise HTTPException(503, f"The {action} was not confirmed: {error}") from error
    if action == "discard":
        return "discarded" if count else "gone"
    if not count:
        return "none-saved"
    left = (
        [] if pair else await monitor.run(journals.read_likes, client, journal.name, journal.shards)
    )
    return "partly-saved" if left else "saved"


async def _invalidate(request: Request, monitor: Monitor) -> str:
    name, key = request.query_params.get("name", ""), request.query_params.get("key", "")
    outcomes = await monitor.run(invalidate, monitor.client, name, [key])
    return url(request, "/cache", name=name, key=key, done=outcomes[key])
