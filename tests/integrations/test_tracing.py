"""Spans and context propagation, with the OpenTelemetry SDK."""

from functools import partial

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.metrics import NoOpMeterProvider
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sqlalchemy import create_engine

from fencepost import AsyncClient
from fencepost.integrations.opentelemetry import instrument
from fencepost.jobs import Snooze, outbox


class Traces:
    def __init__(self):
        self._exporter = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.span = provider.get_tracer("test").start_as_current_span
        self.instrument = partial(
            instrument, tracer_provider=provider, meter_provider=NoOpMeterProvider()
        )

    def __getitem__(self, name):
        [span] = [span for span in self._exporter.get_finished_spans() if span.name == name]
        return span


@pytest.fixture
def traces():
    return Traces()


@pytest.mark.parametrize("route", ["send", "add_many", "outbox"])
def test_context_reaches_a_sync_handler(traces, client, sqlite_url, route):
    queue, seen = client.jobs("mail"), []
    traces.instrument(client)
    traces.instrument(client)

    @queue.job(name="greet")
    def greet():
        seen.append((trace.get_current_span().get_span_context(), baggage.get_baggage("tenant")))

    engine = create_engine(sqlite_url)
    outbox.create_tables(engine)
    token = context.attach(baggage.set_baggage("tenant", "acme"))
    with traces.span("request"), engine.begin() as connection:
        if route == "send":
            greet.send()
        elif route == "add_many":
            queue.add_many([greet.message()])
        else:
            outbox.add(connection, greet)
    context.detach(token)
    outbox.Relay(client, engine).once()
    engine.dispose()
    queue.worker().run(burst=True)
    assert traces["create greet"].parent == traces["request"].context
    assert traces["process greet"].parent.span_id == traces["create greet"].context.span_id
    assert seen == [(traces["process greet"].context, "acme")]


async def test_untraced_job_starts_a_trace_that_includes_its_loads(traces, client, server_url):
    async with AsyncClient.from_url(server_url, namespace=client.namespace) as worker_client:
        traces.instrument(worker_client)
        queue = worker_client.jobs("mail")

        async def load():
            return 1

        @queue.job(name="greet")
        async def greet():
            await worker_client.cache("users").get("key", load)
            raise Snooze(3600)

        client.jobs("mail").task("greet").send()
        with traces.span("startup"):
            await queue.worker().run(burst=True, signals=False)
    assert traces["process greet"].parent is None
    assert traces["process greet"].status.is_ok
    assert traces["load users"].parent == traces["process greet"].context


@pytest.mark.parametrize("keys", [False, True])
def test_failures_reveal_user_data_only_on_request(traces, client, keys):
    traces.instrument(client, keys=keys)
    queue = client.jobs("mail")

    @queue.job(name="greet", retries=0)
    def greet(user):
        client.cache("users").get(user, lambda: {}[user])

    greet.named("secret").send("secret")
    queue.worker().run(burst=True)
    assert queue.count().dead == 1
    for span in (traces["process greet"], traces["load users"]):
        assert not span.status.is_ok
        assert span.attributes["error.type"] == "KeyError"
        assert ("secret" in span.to_json()) is keys
