"""Combines the metrics of all workers, because a scrape reaches only one of them.

The multiprocess mode of prometheus_client is not an option: it ignores custom collectors.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

_PUBLISH_INTERVAL: Final = 2.0


class WorkerMetrics(Collector):
    """Shares snapshots through a directory, and labels each sample with its ``worker``.

    Args:
        local: The metrics of this process.
        directory: A directory that all workers share.
        worker: The index of this worker.
    """

    def __init__(self, local: Collector, directory: Path, worker: int) -> None:
        self._local = local
        self._path = directory / f"{worker}.prom"

    async def publish(self) -> float:
        """Write this worker's snapshot and return the seconds until the next one."""
        self._write()
        return _PUBLISH_INTERVAL

    def _write(self) -> None:
        partial = self._path.with_suffix(".tmp")
        partial.write_bytes(generate_latest(self._local))
        partial.replace(self._path)

    def collect(self) -> Iterable[Metric]:
        # Only published values are served. Otherwise a counter could appear to decrease when the
        # next scrape reaches another worker.
        self._write()
        families: dict[str, Metric] = {}
        for path in sorted(self._path.parent.glob("*.prom")):
            for family in text_string_to_metric_families(path.read_text("utf-8")):
                empty = Metric(family.name, family.documentation, family.type)
                merged = families.setdefault(family.name, empty)
                for sample in family.samples:
                    labels = {**sample.labels, "worker": path.stem}
                    merged.add_sample(sample.name, labels, sample.value)
        return families.values()
