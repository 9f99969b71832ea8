"""Search random concurrent histories for the violation that a negative control expects."""

from fencepost.testing.linearizability import check

MAX_HISTORIES = 100


async def find_violation(record, model):
    """Return the first violation in the histories of ``record(seed)``, or None.

    The scheduler decides which calls overlap, so one history of a mutant can be linearizable.
    Each seed must use its own keys, because the model starts from an empty state.
    """
    for seed in range(1, MAX_HISTORIES + 1):
        history = await record(seed)
        violation = check(history.calls, model)
        if violation is not None:
            return violation
    return None
