"""Metric definitions and label limits, independent of any monitoring library."""

from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple, TypeAlias

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum, Refused

MAX_LABEL_VALUES: Final = 200
OVERFLOW: Final = "_other"
BUCKETS: Final = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0),
    *(10.0, 30.0, 60.0, 300.0, 3600.0),
)
"""Upper bounds of all histograms, in seconds."""

_NAME_LABELS: Final = ("cache", "election", "likes", "queue", "task")


class Metric(NamedTuple):
    """The definition of a metric. Exporters build its full name from ``feature`` and ``name``."""

    kind: Literal["counter", "gauge", "histogram"]
    feature: str
    name: str
    description: str
    labels: tuple[str, ...] = ()


AnyClient: TypeAlias = Client | AsyncClient | Quorum | AsyncQuorum
LabelValues: TypeAlias = tuple[str, ...]
Samples: TypeAlias = dict[Metric, dict[LabelValues, float]]


def check_client(client: object) -> None:
    """Raise ``Refused`` unless the argument is a client or a quorum."""
    if not isinstance(client, AnyClient):
        raise Refused(f"expected a fencepost client or quorum, got {type(client).__name__}")


class Labels:
    """Bounds the labels whose values are names that the application chooses.

    Args:
        omit: Labels to leave out. Series that differ only in these labels are combined.
    """

    def __init__(self, omit: Collection[str] = ()) -> None:
        self._omit = frozenset(omit)
        if not self._omit.issubset(_NAME_LABELS):
            raise Refused(f"omit_labels must be a list drawn from {_NAME_LABELS}, got {omit!r}")
        self._seen: dict[str, set[str]] = {label: set() for label in _NAME_LABELS}

    def names(self, metric: Metric) -> list[str]:
        """Return the names of the labels to export."""
        return [label for label in metric.labels if label not in self._omit]

    def values(self, metric: Metric, values: Sequence[str]) -> LabelValues:
        """Return the values to export, given one for each of the metric's labels."""
        pairs = zip(metric.labels, values, strict=True)
        return tuple(self._bound(*pair) for pair in pairs if pair[0] not in self._omit)

    def add(self, samples: Samples, metric: Metric, value: float, *labels: str) -> None:
        """Combine a value with its series. Counters are summed, and gauges keep the maximum."""
        series, key = samples.setdefault(metric, {}), self.values(metric, labels)
        previous = series.get(key, 0.0)
        series[key] = previous + value if metric.kind == "counter" else max(previous, float(value))

    def _bound(self, label: str, value: str) -> str:
        seen = self._seen.get(label)
        if seen is None or value in seen:
            return value
        if len(seen) >= MAX_LABEL_VALUES:
            return OVERFLOW
        seen.add(value)
        return value
