"""Sets of task options that cover every pair of values, and what a job must do under each."""

import itertools
import random

from fencepost.jobs import Backoff, ConcurrencyLimit, RateLimit

UNSET = object()
DAY = 86_400
VALUES = {
    "retries": [0, 2],
    "backoff": [Backoff(0), Backoff(60, cap=0), Backoff(600, jitter=0)],
    "retry_on": [(), OSError],
    "no_retry_on": [(), OSError],
    "lease": [3600],
    "time_limit": [None, 3600],
    "expires": [None, 30 * DAY],
    "crashes": [1],
    "priority": [0, 9],
    "key": [None, lambda behaviour: behaviour],
    "unique": [None, "pending", "running", 600],
    "debounce": [None, 600],
    "result_ttl": [0, DAY],
    "concurrency": [None, 1, ConcurrencyLimit(1, key=lambda behaviour: behaviour)],
    "rate_limit": [None, RateLimit(2, per=600)],
    "ignore_fields": [(), "*"],
}
BEHAVIOURS = ("succeeds", "fails once", "fails three times")
_FAILURES = dict(zip(BEHAVIOURS, (0, 1, 3), strict=True))


def is_valid(options):
    return bool(options.get("key")) or not options.get("debounce")


def covering_sets(names):
    """Return valid sets that contain each possible pair of values. An option may also be unset."""
    rng = random.Random(0)
    choices = {name: [UNSET, *VALUES[name]] for name in sorted(names)}
    candidates = []
    for _ in range(300):
        row = [(name, rng.randrange(len(values))) for name, values in choices.items()]
        candidates.append(row)

    def options_of(row):
        return {name: choices[name][index] for name, index in row if index}

    def pairs_of(row):
        return set(itertools.combinations(row, 2))

    cells = [(name, index) for name, values in choices.items() for index in range(len(values))]
    missing = {(left, right) for left, right in pairs_of(cells) if left[0] != right[0]}
    sets = []
    while missing:
        pair = min(missing)
        missing.remove(pair)
        rows = (list((dict(row) | dict(pair)).items()) for row in rng.sample(candidates, 300))
        valid = list(itertools.islice((row for row in rows if is_valid(options_of(row))), 20))
        if valid:  # Otherwise the two values contradict each other.
            best = max(valid, key=lambda row: len(pairs_of(row) & missing))
            missing -= pairs_of(best)
            sets.append(options_of(best))
    return sets


def behave(behaviour, calls):
    """Be the body of a task."""
    calls.append(behaviour)
    if calls.count(behaviour) <= _FAILURES[behaviour]:
        raise OSError("the mail server is down")
    return behaviour


def expected_run(behaviour, options, default_retries):
    """Return the number of attempts, and whether the job succeeds."""
    retries = options.get("retries", default_retries)
    if options.get("retry_on") == () or options.get("no_retry_on"):
        retries = 0
    failures = _FAILURES[behaviour]
    return min(failures, retries) + 1, failures <= retries
