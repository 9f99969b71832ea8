"""Exports the metrics through an OpenTelemetry meter."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from opentelemetry.metrics import CallbackOptions, Meter, Observation

from fencepost.integrations._metrics import backlog, events, process
from fencepost.integrations._metrics.model import BUCKETS, Labels, LabelValues, Metric, Samples


class Instruments:
    """One instrument for each metric."""

    def __init__(self, meter: Meter, keys: bool, omit_labels: Collection[str]) -> None:
        self.options = keys, frozenset(omit_labels)
        self._labels = Labels(omit_labels)
        self.process = process.ProcessMetrics(self._labels, self._record, keys=keys)
        self.backlog = backlog.BacklogMetrics(self._labels)
        self._unreported: Samples = {}
        self._recorders: dict[Metric, Callable[[float, dict[str, str]], None]] = {}
        for metric in events.METRICS:
            args = *_name_and_unit(metric), metric.description
            self._recorders[metric] = (
                meter.create_histogram(*args, explicit_bucket_boundaries_advisory=BUCKETS).record
                if metric.kind == "histogram"
                else meter.create_counter(*args).add
            )
        for metric in process.METRICS + backlog.METRICS:
            name, unit = _name_and_unit(metric)
            callbacks = [partial(self._observe, metric)]
            if metric.kind == "gauge":
                meter.create_observable_gauge(name, callbacks, unit, metric.description)
            else:
                meter.create_observable_counter(name, callbacks, unit, metric.description)

    def _attributes(self, metric: Metric, labels: LabelValues) -> dict[str, str]:
        return dict(zip(self._labels.names(metric), labels, strict=True))

    def _record(self, metric: Metric, value: float, labels: LabelValues) -> None:
        self._recorders[metric](value, self._attributes(metric, labels))

    def _observe(self, metric: Metric, options: CallbackOptions) -> list[Observation]:
        # The SDK calls back once per instrument, and all calls of one collection share a reading.
        # A second call for the same instrument means that the next collection has begun.
        if metric not in self._unreported:
            empty: Samples = {metric: {} for metric in process.METRICS + backlog.METRICS}
            self._unreported = empty | self.process.read() | self.backlog.read()
        series = self._unreported.pop(metric, {})
        return [Observation(value, self._attributes(metric, key)) for key, value in series.items()]


def _name_and_unit(metric: Metric) -> tuple[str, str]:
    name = metric.name.removesuffix("_seconds")
    return f"fencepost.{metric.feature}.{name}", "" if name == metric.name else "s"
