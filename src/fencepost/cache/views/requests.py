"""The age of the rows that a web request holds, even without a transaction.

A loader can use a row that its request read earlier, so its value is not stored if the key has changed
since the request's first query. Unlike a snapshot, that is only a suspicion. It does not apply to the
request's own changes, to a key without a record of a change, or to a ``clear()`` of other keys.
A session that a loader queries without a declaration counts as a request too.

The server stores when a key changed, but not who changed it. This process therefore notes when its own
changes finished. A change that is certainly later than that note came from another process.
"""

import contextlib
import itertools
import math
from collections import OrderedDict
from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fencepost._core.aio import clock

_MAX_NOTES: Final = 4096
_MAX_REJECTIONS: Final = 3
_SHORTEST_TTL: Final = 1.0
_LOOK_BACK: Final = 30.0
"""Earlier changes do not count, so that a long request can still cache a key that changes at times."""


@dataclass(slots=True, eq=False)
class Request:
    """One request. A framework's integration reports its queries.

    Attributes:
        first_query: The ``clock()`` time of its first query.
        rejected: For each entry, the serial numbers of its rejected loads.
    """

    first_query: float = math.inf
    rejected: dict[int, set[int]] = field(default_factory=dict)
    finished: bool = False


current: Final[ContextVar[Request | None]] = ContextVar("fencepost_request", default=None)
tracked = False
"""Whether an integration reports requests. Otherwise changes need no notes."""
_loads: Final = itertools.count()
_notes: Final[OrderedDict[int, tuple[float, Request | None]]] = OrderedDict()


def note_changes(records: Iterable[str]) -> None:
    """Note that the current context has just updated these change records on the server."""
    with contextlib.suppress(KeyError):  # Other threads remove notes too.
        while len(_notes) > _MAX_NOTES:
            _notes.popitem(last=False)
    note = clock(), current.get()
    for record in map(hash, records):
        _notes.pop(record, None)
        _notes[record] = note


class EarlierReads(NamedTuple):
    """The queries that a request ran before a load.

    Attributes:
        began: The local time of the first query.
        load: The serial number of the load, which can be checked several times.
        suspect: The entries of which this load may have missed a change.
    """

    request: Request
    began: float
    load: int
    suspect: set[str]

    def reject(self, entry: str) -> bool:
        """Count a load that may have missed a change, and return whether to reject it.

        A request that keeps loading one entry is a loop, such as a stream or an export.
        It would otherwise run its loader in every pass, so only its first passes are rejected.
        """
        self.suspect.add(entry)
        rejected = self.request.rejected
        if len(rejected) > _MAX_NOTES:
            rejected.clear()
        passes = rejected.setdefault(hash(entry), set())
        if len(passes) < _MAX_REJECTIONS:
            passes.add(self.load)
        return self.load in passes

    def max_ttl_ms(self, entry: str) -> int | None:
        """Return the limit of the TTL, if this load is stored although it may have missed a change.

        The limit is the age of the request, so that a long loop needs only a few more loads.
        """
        if entry not in self.suspect:
            return None
        return int(min(max(clock() - self.began, _SHORTEST_TTL), _LOOK_BACK) * 1000)

    def would_reject(self, entry: str) -> bool:
        """Return the answer of ``reject()`` without counting a load."""
        passes = self.request.rejected.get(hash(entry), ())
        return len(passes) < _MAX_REJECTIONS or self.load in passes

    def predate(self, record: str, earliest: float, latest: float) -> bool:
        """Return whether they may have missed a change that happened between two local times."""
        if latest < self.began:
            return False
        finished, author = _notes.get(hash(record), (-math.inf, None))
        if earliest > finished:
            return True
        return author is not self.request and finished >= self.began


def earlier_reads() -> EarlierReads | None:
    """Return the reads of the current request, or None if there is no request or it has none."""
    request = current.get()
    if request is None or request.finished or request.first_query == math.inf:
        return None
    return reads_of(request)


def reads_of(request: Request) -> EarlierReads:
    """Return the reads of a request that has run a query, for a new load."""
    began = max(request.first_query, clock() - _LOOK_BACK)
    return EarlierReads(request, began, next(_loads), set())
