"""The intended differences, by the commit of the older release. README.md shows an entry."""

from rehearsal.comparison import Intended


def listed(case, reason, values):
    """Return an entry for each observation in ``values``, with the newer release's value."""
    return [Intended(case, name, reason, new=value) for name, value in values.items()]


# This excuses only failures of the older release, because those of the newer one cannot be listed.
NO_FAILURE = {"failure: *": None}

SINCE_2_1: list[Intended] = []
INTENDED: dict[str, list[Intended]] = {"952faa08": SINCE_2_1}
