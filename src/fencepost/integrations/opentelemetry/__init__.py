"""OpenTelemetry metrics and traces. This package needs the ``opentelemetry`` extra."""

from __future__ import annotations

from collections.abc import Collection
from weakref import WeakKeyDictionary, WeakSet

from opentelemetry.metrics import MeterProvider, get_meter_provider
from opentelemetry.trace import TracerProvider, get_tracer

from fencepost import Refused
from fencepost.integrations._metrics.model import AnyClient
from fencepost.integrations._metrics.process import LocalCaches
from fencepost.integrations.opentelemetry._instruments import Instruments
from fencepost.integrations.opentelemetry._tracing import Tracing

__all__ = ["instrument"]

# The SDK ignores the callbacks of a second instrument with the same name, so clients share them.
_instruments = WeakKeyDictionary[MeterProvider, Instruments]()
_traced = WeakSet[AnyClient]()


def instrument(
    *clients: AnyClient,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
    local_caches: LocalCaches | None = None,
    keys: bool = False,
    omit_labels: Collection[str] = (),
) -> None:
    """Export the metrics of clients, trace their cache loads, and pass trace context to their jobs.

    Call this in both senders and workers. It covers caches and queues that are created later. A
    further call adds clients, and each client keeps the tracer of its first call.

    Args:
        *clients: Sync or async clients or quorums.
        tracer_provider: Receives the spans. The default is the global provider.
        meter_provider: Receives the metrics. The default is the global provider.
        local_caches: ``LocalCache`` objects to include in the metrics, by name.
        keys: Export cache keys, hot keys, job ids and the exceptions of jobs. They may contain
            personal data.
        omit_labels: Metric attributes to leave out: ``cache``, ``election``, ``likes``, ``queue``
            or ``task``.

    Raises:
        Refused: An argument is invalid, or the meter provider was instrumented with other options.
    """
    provider = get_meter_provider() if meter_provider is None else meter_provider
    if (instruments := _instruments.get(provider)) is None:
        meter = provider.get_meter("fencepost")
        instruments = _instruments[provider] = Instruments(meter, keys, omit_labels)
    if instruments.options != (keys, frozenset(omit_labels)):
        raise Refused("keys and omit_labels must be the same in every call for one meter provider")
    instruments.process.add_local_caches(local_caches or {})
    tracing = Tracing(get_tracer("fencepost", tracer_provider=tracer_provider), keys=keys)
    for client in clients:
        instruments.process.add(client)
        instruments.backlog.add(client)
        if client not in _traced:
            _traced.add(client)
            tracing.add(client)
