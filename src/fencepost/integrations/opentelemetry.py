"""OpenTelemetry metrics and traces. This module needs the ``opentelemetry`` extra."""

import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from functools import partial
from weakref import WeakKeyDictionary, WeakSet

from opentelemetry import context, metrics, propagate, trace
from opentelemetry.metrics import CallbackOptions, Meter, MeterProvider, Observation

from fencepost import AsyncClient, Client, Refused
from fencepost.integrations._metrics import backlog, model, process
from fencepost.integrations._metrics.process import LocalCaches
from fencepost.jobs import AsyncJobs, Cancel, Job, Jobs, Snooze
from fencepost.jobs.logs.log import ThrottledLog
from fencepost.observe import Event, Refresh

__all__ = ["instrument"]

# The SDK ignores the callbacks of a second instrument with the same name, so clients share them.
_instruments = WeakKeyDictionary[MeterProvider, "Instruments"]()
_traced = WeakSet[model.AnyClient]()
_log = ThrottledLog(per_minute=1)


def instrument(
    *clients: model.AnyClient,
    tracer_provider: trace.TracerProvider | None = None,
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
    provider = metrics.get_meter_provider() if meter_provider is None else meter_provider
    if (instruments := _instruments.get(provider)) is None:
        meter = provider.get_meter("fencepost")
        instruments = _instruments[provider] = Instruments(meter, keys, omit_labels)
    if instruments.options != (keys, frozenset(omit_labels)):
        raise Refused("keys and omit_labels must be the same in every call for one meter provider")
    instruments.process.add_local_caches(local_caches or {})
    tracing = Tracing(trace.get_tracer("fencepost", tracer_provider=tracer_provider), keys=keys)
    for client in clients:
        instruments.process.add(client)
        instruments.backlog.add(client)
        if client not in _traced:
            _traced.add(client)
            tracing.add(client)


class Instruments:
    """One instrument for each metric."""

    def __init__(self, meter: Meter, keys: bool, omit_labels: Collection[str]) -> None:
        self.options = keys, frozenset(omit_labels)
        self._labels = model.Labels(omit_labels)
        self.process = process.ProcessMetrics(self._labels, self._record, keys=keys)
        self.backlog = backlog.BacklogMetrics(self._labels)
        self._unreported: model.Samples = {}
        self._recorders: dict[model.Metric, Callable[[float, dict[str, str]], None]] = {}
        for metric in process.EVENT_METRICS:
            args = *_name_and_unit(metric), metric.description
            self._recorders[metric] = (
                meter.create_histogram(
                    *args, explicit_bucket_boundaries_advisory=model.BUCKETS
                ).record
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

    def _attributes(self, metric: model.Metric, labels: model.LabelValues) -> dict[str, str]:
        return dict(zip(self._labels.names(metric), labels, strict=True))

    def _record(self, metric: model.Metric, value: float, labels: model.LabelValues) -> None:
        self._recorders[metric](value, self._attributes(metric, labels))

    def _observe(self, metric: model.Metric, options: CallbackOptions) -> list[Observation]:
        # The SDK calls back once per instrument, and all calls of one collection share a reading.
        # A second call for the same instrument means that the next collection has begun.
        if metric not in self._unreported:
            empty: model.Samples = {metric: {} for metric in process.METRICS + backlog.METRICS}
            self._unreported = empty | self.process.read() | self.backlog.read()
        series = self._unreported.pop(metric, {})
        return [Observation(value, self._attributes(metric, key)) for key, value in series.items()]


def _name_and_unit(metric: model.Metric) -> tuple[str, str]:
    name = metric.name.removesuffix("_seconds")
    return f"fencepost.{metric.feature}.{name}", "" if name == metric.name else "s"


class Tracing:
    """Creates spans. They contain keys, ids and exception messages only if ``keys`` is true."""

    def __init__(self, tracer: trace.Tracer, *, keys: bool) -> None:
        self._tracer = tracer
        self._keys = keys

    def add(self, client: model.AnyClient) -> None:
        """Trace the current and future caches and queues of a client."""
        if isinstance(client, Client | AsyncClient):
            client.observe(self._trace_load)
            client._components.watch(self._add_hooks)

    def _add_hooks(self, component: object) -> None:
        if isinstance(component, Jobs | AsyncJobs):
            component.before_send(partial(self._inject, component.name))
            component.middleware(self._trace_attempt)

    def _inject(self, queue: str, task: str, headers: dict[str, str]) -> None:
        # The operation is "create" because a batch or an outbox relay may send the job later.
        attributes = _messaging("create", queue, task)
        with (
            _logging_errors(),
            self._tracer.start_as_current_span(
                f"create {task}", kind=trace.SpanKind.PRODUCER, attributes=attributes
            ),
        ):
            propagate.inject(headers)

    async def _trace_attempt(self, job: Job) -> AsyncIterator[None]:
        stack = contextlib.ExitStack()
        span: trace.Span = trace.INVALID_SPAN
        with _logging_errors():
            span = stack.enter_context(self._attempt_span(job))
        try:
            yield
        except Snooze, Cancel:
            raise
        except Exception as error:
            with _logging_errors():
                span.set_status(trace.StatusCode.ERROR)
                span.set_attribute("error.type", type(error).__qualname__)
                if self._keys:
                    span.record_exception(error)
            raise
        finally:
            with _logging_errors():
                stack.close()

    @contextlib.contextmanager
    def _attempt_span(self, job: Job) -> Iterator[trace.Span]:
        # Start from an empty context, or a job without headers would join the worker's own trace.
        token = context.attach(propagate.extract(job.headers, context.Context()))
        try:
            with self._tracer.start_as_current_span(
                f"process {job.name}",
                kind=trace.SpanKind.CONSUMER,
                attributes=_messaging("process", job.queue, job.name),
            ) as span:
                span.set_attribute("fencepost.job.tries", job.tries)
                span.set_attribute("fencepost.job.late", job.late)
                if self._keys:
                    span.set_attribute("messaging.message.id", job.id)
                yield span
        finally:
            context.detach(token)

    def _trace_load(self, event: Event) -> None:
        if not isinstance(event, Refresh):
            return
        # The event's times are on the server's clock, so only their difference is used.
        end = time.time_ns()
        span = self._tracer.start_span(
            f"load {event.cache}",
            start_time=end - int(max(event.read_ended - event.read_began, 0) * 1e9),
            attributes={
                "fencepost.cache.name": event.cache,
                "fencepost.cache.outcome": event.verdict,
            },
        )
        if self._keys:
            span.set_attribute("fencepost.cache.key", event.key)
        if event.verdict == "rejected":
            span.set_attribute("fencepost.cache.reason", event.reason)
        elif event.verdict == "failed":
            span.set_status(trace.StatusCode.ERROR)
            span.set_attribute("error.type", event.reason)
        span.end(end)


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    """Keep a span processor, sampler or propagator that raises from affecting a job."""
    try:
        yield
    except Exception as error:
        _log.write(logging.WARNING, "tracing a job failed", error=error)


def _messaging(operation: str, queue: str, task: str) -> dict[str, str]:
    return {
        "messaging.system": "fencepost",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        "fencepost.job.task": task,
    }
