"""Faults in tracing or in an application's classes do not change what happens to a job."""

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

from fencepost._core.background import FailureLog
from fencepost.integrations.opentelemetry import instrument


class Unprintable(Exception):
    def __str__(self):
        raise KeyError("no message")


@pytest.mark.parametrize("method", ["on_start", "on_end"])
def test_span_processor_that_raises(client, method):
    provider, processor = TracerProvider(shutdown_on_exit=False), SpanProcessor()
    setattr(processor, method, lambda *_, **__: 1 / 0)
    provider.add_span_processor(processor)
    instrument(client, tracer_provider=provider, meter_provider=MeterProvider())
    queue = client.jobs("q")
    job = queue.job(name="healthy", retries=0)(lambda: "ok").send()
    queue.worker().run(burst=True)
    assert job.result() == "ok"


def test_failure_with_a_broken_message_is_logged(caplog):
    FailureLog("the relay").failed(Unprintable())
    assert "Unprintable" in caplog.messages[0]
