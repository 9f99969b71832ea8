"""The intended differences, by the commit of the older release. README.md shows an entry."""

from rehearsal.comparison import Intended

INTENDED: dict[str, list[Intended]] = {"9f89fa79": []}
