"""Search and count the jobs of a queue, one page at a time.

Each page continues after the score and id of the last job. Ranks would skip jobs, because workers
remove the front of a queue during a search. A job that stays in its place is therefore always found.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from fencepost._core import commands
from fencepost._core.keys import unescape
from fencepost._core.port import Port
from fencepost.jobs import inspect
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.encoding.chain import CHAIN_TASK
from fencepost.jobs.encoding.record import record_digest, unpack_for_display
from fencepost.jobs.inspect import FoundJob, StoredJob
from fencepost.jobs.limits import PARKED
from fencepost.jobs.protocol import MAX_BATCH, QueueContext, server_time_ms
from fencepost.jobs.scripts import SNOOZED, parse_counts
from fencepost.jobs.selection import Selection, own_call

WAITING: Final = ("due", "ready")
"""The states of a waiting job, in an order in which a search meets one that becomes ready."""
INTERNAL_PREFIX: Final = "fencepost."
"""Starts the names of fencepost's own tasks."""
_BOOKMARK_TTL: Final = 10.0
_MAX_BOOKMARKS: Final = 100
_FIRST_PAGE: Final = 50
_PAGE_BYTES: Final = 1 << 20  # The jobs of each page predict how many fit in the next.


class Cursor(NamedTuple):
    """The last examined job: the number of its score range, its score and its escaped id."""

    part: int
    score: float
    id: str


class Progress(NamedTuple):
    """The number of jobs that a search has examined, and where it stopped if others may follow."""

    examined: int
    cursor: Cursor | None


class _Range(NamedTuple):
    """The scores in one sorted set that belong to a state. Dead jobs are read downwards."""

    state: str
    key: str
    start: float = -math.inf
    below: float = math.inf


@dataclass(frozen=True, slots=True)
class Search:
    """A search of one queue.

    Attributes:
        states: The states to read, in order.
        failed_only: Whether to skip the jobs that have not failed, or have snoozed since.
        to_cancel: Whether to skip the jobs that a worker has only left to others, and the internal
            ones, such as ``on_dead`` hooks, unless the selection names their task.
        after: The cursor of an earlier search of the same states.
        max_jobs: Number of examined jobs at which the search stops early.
        max_bytes: Total size of the examined records at which the search stops early.
    """

    io: Port
    queue: QueueContext
    states: Sequence[str]
    selection: Selection
    failed_only: bool = False
    to_cancel: bool = False
    after: Cursor | None = None
    max_jobs: float = math.inf
    max_bytes: float = math.inf

    async def find(self, limit: int, skip: int = 0) -> tuple[list[FoundJob], Progress]:
        """Return up to ``limit`` selected jobs, after skipping ``skip`` of them."""
        found: dict[str, FoundJob] = {}  # A job that moves can be met twice.

        def take(job: FoundJob) -> bool:
            nonlocal skip
            if skip:
                skip -= 1
            else:
                found[job.summary.id] = job
            return len(found) < limit

        progress = await self._walk(take) if limit else Progress(0, None)
        return list(found.values()), progress

    async def position(self, cursor: Cursor) -> int | None:
        """Return the number of jobs up to and including a cursor's, or None if that job has moved."""
        *earlier, last = (await self._ranges())[: cursor.part + 1]
        reads = [
            commands.read("ZSCORE", last.key, cursor.id),
            commands.read("ZRANK", last.key, cursor.id),
            commands.read("ZCARD", last.key),
            commands.read("ZCOUNT", last.key, "-inf", f"({last.start}"),
        ]
        reads += [
            commands.read("ZCOUNT", each.key, each.start, f"({each.below}") for each in earlier
        ]
        score, rank, size, before, *counts = await self.io.all(reads)
        if score is None or rank is None or float(score) != cursor.score:
            return None
        # Dead jobs are listed from the newest to the oldest.
        return int(sum(counts) + (size - rank if last.state == "dead" else rank + 1 - before))

    async def count(self) -> tuple[Counter[str], Progress]:
        """Return the number of selected jobs of each task."""
        tasks: Counter[str] = Counter()

        def take(job: FoundJob) -> bool:
            tasks[own_call(job.body).task] += 1
            return True

        return tasks, await self._walk(take)

    async def _walk(self, take: Callable[[FoundJob], bool]) -> Progress:
        """Pass each selected job to ``take``, until that returns False."""
        ranges = await self._ranges()
        cursor = self.after or Cursor(0, ranges[0].start, "")
        examined = record_bytes = 0
        wants_more = True
        for part, scores in list(enumerate(ranges))[cursor.part :]:
            if part != cursor.part:
                cursor = Cursor(part, scores.start, "")
            size = _FIRST_PAGE
            while page := await self._read_ids(scores, cursor, size):
                rows = await self._read_jobs(scores.state, list(page))
                for id, score in page.items():
                    if not wants_more or examined >= self.max_jobs or record_bytes > self.max_bytes:
                        return Progress(examined, cursor)
                    cursor = Cursor(part, score, id)
                    examined += 1
                    if row := rows.get(id):
                        record_bytes += len(row.record)
                        if selected := self._select(scores.state, cursor, row):
                            wants_more = take(selected)
                if len(page) < size:
                    break
                page_bytes = sum(len(row.record) + len(row.counts or b"") for row in rows.values())
                size = min(size * _PAGE_BYTES // (page_bytes + 1) + 1, MAX_BATCH)
        return Progress(examined, None)

    def _select(self, state: str, at: Cursor, row: StoredJob) -> FoundJob | None:
        id = unescape(at.id)
        body = unpack_for_display(row.record)
        counts = parse_counts(row.counts or b"")
        if self.failed_only and (not row.counts or counts.reason == SNOOZED):
            return None
        if self.to_cancel:
            has_run = counts.tries or counts.crashes or counts.unseen
            if not has_run or (body.task.startswith(INTERNAL_PREFIX) and not self.selection.task):
                return None
            if body.task == CHAIN_TASK:  # Only a cancellation by its id also reaches its steps.
                return None
        if not self.selection.selects(id, body, counts.reason):
            return None
        summary = inspect.summarize(id, state, at.score, body, counts, row.claim)
        return FoundJob(summary, body, record_digest(row.record))

    async def _ranges(self) -> list[_Range]:
        keys = self.queue.keys
        # A job with limits stays in the delayed set, but is ready once it is due.
        not_due = PARKED + 1 + await server_time_ms(self.io)
        ranges = [
            _Range("due", keys.due, below=PARKED),
            _Range("due", keys.due, not_due),
            _Range("ready", keys.ready),
            _Range("ready", keys.due, PARKED, not_due),
            _Range("running", keys.claimed),
            _Range("dead", keys.dead, math.inf),
        ]
        return [scores for state in self.states for scores in ranges if scores.state == state]

    async def _read_ids(self, scores: _Range, after: Cursor, size: int) -> dict[str, float]:
        args = (repr(after.score), after.id, size, int(scores.state == "dead"))
        page = await self.io.run(self.queue.scripts.page((scores.key,), args))
        return {id: score for id, score in page.items() if score < scores.below}

    async def _read_jobs(self, state: str, ids: list[str]) -> dict[str, StoredJob]:
        if self.failed_only:
            failures = await self.io.run(commands.read("HMGET", self.queue.keys.counts, *ids))
            ids = [id for id, counts in zip(ids, failures, strict=True) if counts]
            if not ids:
                return {}
        return await inspect.read_stored(self.io, self.queue, state, ids)


class _Bookmark(NamedTuple):
    """The end of a page, the number of jobs of all tasks up to there, and its own expiry."""

    cursor: Cursor
    position: int
    until: float


async def select_jobs(
    binding: QueueBinding, state: str, selection: Selection, limit: int, offset: int
) -> list[FoundJob]:
    """Return one page of the selected jobs in a state. Without a filter, only that page is read.

    With the same ``binding``, the next page starts where this one ended, unless jobs have moved.
    """
    io, queue, bookmarks = binding.client.port, binding.context, binding.bookmarks
    if not selection:
        return await inspect.list_with_bodies(io, queue, state, limit, offset)
    search = Search(io, queue, [state], selection)
    mark = bookmarks.pop((state, selection, offset), None)
    if mark and io.now() < mark.until and await search.position(mark.cursor) == mark.position:
        found, (examined, cursor) = await replace(search, after=mark.cursor).find(limit)
        examined += mark.position
    else:
        found, (examined, cursor) = await search.find(limit, offset)
    if len(bookmarks) >= _MAX_BOOKMARKS:
        bookmarks.clear()
    if cursor:
        mark = _Bookmark(cursor, examined, io.now() + _BOOKMARK_TTL)
        bookmarks[state, selection, offset + limit] = mark
    return found
