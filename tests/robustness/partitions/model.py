"""What the sites have been promised, and the checks of those promises."""

import itertools
from collections import defaultdict
from typing import NamedTuple


class Hold(NamedTuple):
    """A time in which a holder knew its lease to be valid."""

    start: float
    end: float
    fence: int


class Model:
    """The record that all sites share. Times are ``monotonic()`` times.

    Attributes:
        acknowledged: For each feature, the final value of each key.
        holds: The holds of each kind of lock.
        progress: When the latest successful step of each site and feature began.
        wrong_reads: For each feature, the reads that contradicted an earlier acknowledgement.
        ran: For each source of jobs, the keys whose jobs have run.
        versions: The history of the row behind the caches.
        invalidated: For each cache, when each version's invalidation was acknowledged.
    """

    def __init__(self):
        self.keys = itertools.count(1)
        self.acknowledged = defaultdict(dict)
        self.holds = defaultdict(list)
        self.progress = {}
        self.wrong_reads = defaultdict(list)
        self.ran = defaultdict(dict)
        self.versions = []
        self.invalidated = defaultdict(list)

    def oldest_allowed(self, cache, at):
        """Return the oldest version that a read which begins at this time may return."""
        return max((version for time, version in self.invalidated[cache] if time < at), default=0)

    def violations(self):
        """Return the wrong reads, overlapping holds and falling tokens of each feature with any."""
        found = {feature: list(reads) for feature, reads in self.wrong_reads.items()}
        for feature, holds in self.holds.items():
            for earlier, later in itertools.pairwise(sorted(holds)):
                if later.start < earlier.end:
                    found.setdefault(feature, []).append("two holders")
                if later.fence <= earlier.fence:
                    found.setdefault(feature, []).append("a token fell")
        return found


def missing(acknowledged, stored):
    """Return each feature's keys that lack their acknowledged value. No row counts as False."""
    keys = {
        feature: [key for key, value in values.items() if stored[feature].get(key, False) != value]
        for feature, values in acknowledged.items()
    }
    return {feature: lost for feature, lost in keys.items() if lost}
