"""Concurrency and rate limits, which the server enforces when a worker claims a job.

A job's record lists its limits, separated by spaces::

    d                                 The job is debounced, and waits for its predecessor.
    c:name:key:maximum:0              A concurrency limit.
    r:name:key:maximum:period_ms      A rate limit.

The first three parts name a *counter*. A claim increments the job's counters. A concurrency counter
falls when the claim ends, and a rate counter one period after the claim.

Jobs with the same priority and limits form a *group*, ordered by due time. A group waits in the list
of one of its counters, or sleeps until its first job is due. Workers visit only the *open* counters,
in rotation. A counter closes when a worker finds it full, and opens when it falls. A poll therefore
never scans waiting jobs. All lists are ranges of one lexicographically sorted set.

A limited job also stays in the delayed set, with a score centuries ahead. Older workers therefore
neither run it nor mistake it for an orphan, and older clients can still move or cancel it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, NamedTuple

from fencepost._core import validate
from fencepost._core.keys import shorten
from fencepost._core.validate import Duration, Key
from fencepost.errors import Refused

DEBOUNCED: Final = "d"
PARKED: Final = 1 << 43
"""Milliseconds that are added to the score of a limited job in the delayed set."""
MAX_LIMIT: Final = 1_000_000
_MAX_PERIOD: Final = 366 * 86_400.0
_MAX_PART_BYTES: Final = 100  # The scripts search only the last 600 bytes of a record.


@dataclass(frozen=True, slots=True)
class ConcurrencyLimit:
    """Limits how many jobs run at once, across all workers of a queue.

    Args:
        limit: Maximum number of running jobs per key, up to 1,000,000.
        key: Computes a job's key from its arguments. Without it, all jobs count together.
        name: Tasks that use the same name share the limit. The default is the task's name.
    """

    limit: int
    _: KW_ONLY
    key: Callable[..., Key] | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        _check(self)


@dataclass(frozen=True, slots=True)
class RateLimit:
    """Limits how many attempts start within any period of ``per``, across all workers of a queue.

    Args:
        limit: Maximum number of starts per key and period, up to 1,000,000.
        per: Length of the sliding window, from 1 ms to a year.
        key: Computes a job's key from its arguments. Without it, all jobs count together.
        name: Tasks that use the same name share the limit. The default is the task's name.
    """

    limit: int
    per: Duration = 1.0
    _: KW_ONLY
    key: Callable[..., Key] | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        _check(self)
        validate.seconds("per", self.per, 0.001, _MAX_PERIOD)


def _check(limit: ConcurrencyLimit | RateLimit) -> None:
    validate.integer("limit", limit.limit, 1, MAX_LIMIT)
    if limit.key is not None and not callable(limit.key):
        raise Refused(f"key must be a function of the job's arguments, got {limit.key!r}")
    if limit.name is not None and not (isinstance(limit.name, str) and 0 < len(limit.name) <= 200):
        raise Refused(f"name must be a str of 1 to 200 characters, got {limit.name!r}")


class TaskLimit(NamedTuple):
    """One limit of a task, as the text before and after a job's key."""

    prefix: str
    key: Callable[..., Key] | None
    suffix: str

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the stored form of the limit for a job with these arguments."""
        key = validate.key("the key of a limit", self.key(*args, **kwargs)) if self.key else ""
        return self.prefix + (key and shorten(key, _MAX_PART_BYTES)) + self.suffix


def task_limits(
    task: str, concurrency: ConcurrencyLimit | int | None, rate: RateLimit | None
) -> list[TaskLimit]:
    """Return a task's limits in their stored order."""
    if isinstance(concurrency, int):
        concurrency = ConcurrencyLimit(concurrency)
    period_ms = math.ceil(validate.seconds("per", rate.per) * 1000) if rate else 0
    limits = [
        TaskLimit(
            f"{kind}:{shorten(limit.name or task, _MAX_PART_BYTES)}:",
            limit.key,
            f":{limit.limit}:{period}",
        )
        for kind, limit, period in (("r", rate, period_ms), ("c", concurrency, 0))
        if limit is not None
    ]
    # A new group waits under its first counter. One without a key holds back all groups at once.
    return sorted(limits, key=lambda limit: limit.key is not None)
