"""Spans for jobs and cache loads."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from functools import partial

from opentelemetry import context, propagate
from opentelemetry.trace import SpanKind, StatusCode, Tracer

from fencepost import AsyncClient, Client
from fencepost.integrations._metrics.model import AnyClient
from fencepost.jobs import AsyncJobs, Cancel, Job, Jobs, Snooze
from fencepost.observe import Event, Refresh


class Tracing:
    """Creates spans. They contain keys, ids and exception messages only if ``keys`` is true."""

    def __init__(self, tracer: Tracer, *, keys: bool) -> None:
        self._tracer = tracer
        self._keys = keys

    def add(self, client: AnyClient) -> None:
        """Trace the current and future caches and queues of a client."""
        if isinstance(client, Client | AsyncClient):
            client.observe(self._trace_load)
            client.components.watch(self._add_hooks)

    def _add_hooks(self, component: object) -> None:
        if isinstance(component, Jobs | AsyncJobs):
            component.before_send(partial(self._inject, component.name))
            component.middleware(self._trace_attempt)

    def _inject(self, queue: str, task: str, headers: dict[str, str]) -> None:
        # The operation is "create" because a batch or an outbox relay may send the job later.
        with self._tracer.start_as_current_span(
            f"create {task}", kind=SpanKind.PRODUCER, attributes=_messaging("create", queue, task)
        ):
            propagate.inject(headers)

    async def _trace_attempt(self, job: Job) -> AsyncIterator[None]:
        # Start from an empty context, or a job without headers would join the worker's own trace.
        token = context.attach(propagate.extract(job.headers, context.Context()))
        try:
            with self._tracer.start_as_current_span(
                f"process {job.name}",
                kind=SpanKind.CONSUMER,
                attributes=_messaging("process", job.queue, job.name),
                record_exception=False,
                set_status_on_exception=False,
            ) as span:
                span.set_attribute("fencepost.job.tries", job.tries)
                span.set_attribute("fencepost.job.late", job.late)
                if self._keys:
                    span.set_attribute("messaging.message.id", job.id)
                try:
                    yield
                except (Snooze, Cancel):
                    raise
                except Exception as error:
                    span.set_status(StatusCode.ERROR)
                    span.set_attribute("error.type", type(error).__qualname__)
                    if self._keys:
                        span.record_exception(error)
                    raise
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
            span.set_status(StatusCode.ERROR)
            span.set_attribute("error.type", event.reason)
        span.end(end)


def _messaging(operation: str, queue: str, task: str) -> dict[str, str]:
    return {
        "messaging.system": "fencepost",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue,
        "fencepost.job.task": task,
    }
