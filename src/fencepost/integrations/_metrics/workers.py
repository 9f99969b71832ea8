"""Serve the Prometheus metrics of a worker together with those of its child processes.

The multiprocess mode of ``prometheus_client`` does not fit, because it excludes custom collectors,
and leaves files behind for every replaced child.
"""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec
from prometheus_client import REGISTRY, CollectorRegistry, start_http_server
from prometheus_client.core import Metric as Family
from prometheus_client.registry import Collector

from fencepost.errors import Refused
from fencepost.integrations.prometheus import _registered, instrument

_CUMULATIVE: Final = ("counter", "histogram", "summary")
_Values = dict[tuple[str, tuple[tuple[str, str], ...]], float]


class _Snapshot(msgspec.Struct, array_like=True):
    """The samples of one metric, by name and labels."""

    documentation: str
    type: str
    values: _Values


_Snapshots = dict[str, _Snapshot]


class WorkerMetrics(Collector):
    """Adds up the counters and histograms of all processes. A child's gauges get a ``pid`` label."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._children: dict[int, bytes] = {}
        self._retired: _Snapshots = {}

    def update(self, pid: int, data: bytes) -> None:
        """Replace a child's values."""
        with self._lock:
            self._children[pid] = data

    def retire(self, pid: int) -> None:
        """Keep the counters of a child that has ended, so that the sums do not fall."""
        with self._lock:
            if (data := self._children.pop(pid, None)) is not None:
                _merge(self._retired, _decode(data), None)

    def collect(self) -> Iterable[Family]:
        """Yield the current values."""
        total = _read_registry()
        with self._lock:
            _merge(total, self._retired, None)
            children = dict(self._children)
        for pid, data in children.items():
            _merge(total, _decode(data), pid)
        for name, snapshot in total.items():
            family = Family(name, snapshot.documentation, snapshot.type)
            for (sample, labels), value in snapshot.values.items():
                family.add_sample(sample, dict(labels), value)
            yield family


@contextlib.contextmanager
def serve_metrics(clients: Iterable[Any], host: str, port: int) -> Iterator[WorkerMetrics]:
    """Serve the default registry and the metrics of ``clients`` during the block.

    Raises:
        Refused: The address cannot be used.
    """
    _instrument(*clients)
    metrics, registry = WorkerMetrics(), CollectorRegistry()
    registry.register(metrics)
    try:
        server, _ = start_http_server(port, host, registry)
    except (OSError, UnicodeError) as error:
        raise Refused(f"cannot serve metrics on {host}:{port}: {error}") from error
    try:
        yield metrics
    finally:
        server.shutdown()
        server.server_close()


def child_metrics(*clients: Any) -> Callable[[], bytes]:
    """Instrument a child's clients, and return a function that encodes the child's metrics."""
    _instrument(*clients)
    REGISTRY.unregister(_registered[REGISTRY].backlog)  # The supervisor reads the backlogs.
    return lambda: msgspec.msgpack.encode(_read_registry())


def _instrument(*clients: Any) -> None:
    """Instrument the default registry, with the application's options if it has done so too."""
    keys, omit_labels = _registered[REGISTRY].options if REGISTRY in _registered else (False, ())
    instrument(*clients, keys=keys, omit_labels=omit_labels)


def _decode(data: bytes) -> _Snapshots:
    return msgspec.msgpack.decode(data, type=_Snapshots)


def _read_registry() -> _Snapshots:
    snapshots: _Snapshots = {}
    for family in REGISTRY.collect():
        empty = _Snapshot(family.documentation, family.type, {})
        snapshot = snapshots.setdefault(family.name, empty)
        for sample in family.samples:
            if sample.name != f"{family.name}_created":  # Timestamps cannot be added up.
                snapshot.values[sample.name, tuple(sample.labels.items())] = float(sample.value)
    return snapshots


def _merge(total: _Snapshots, child: _Snapshots, pid: int | None) -> None:
    for name, snapshot in child.items():
        values = total.setdefault(name, msgspec.structs.replace(snapshot, values={})).values
        for (sample, labels), value in snapshot.values.items():
            if snapshot.type in _CUMULATIVE:
                values[sample, labels] = values.get((sample, labels), 0) + value
            elif pid is not None:
                values[sample, (*labels, ("pid", str(pid)))] = value
