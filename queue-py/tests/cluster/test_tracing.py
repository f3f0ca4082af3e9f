"""The clients carry the trace context of the real OpenTelemetry SDK through a real node."""

import asyncio
import subprocess
import sys
from contextlib import aclosing, closing, suppress
from pathlib import Path

import pytest
from opentelemetry import trace
from opentelemetry.propagate import extract
from opentelemetry.sdk.trace import TracerProvider

from message_queue import QueueClient, blocking
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

pytestmark = [pytest.mark.cluster, pytest.mark.full]

TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"
tracer = TracerProvider().get_tracer(__name__)


@pytest.fixture(scope="module")
def urls(tmp_path_factory):
    with closing(LiveCluster(LAYOUTS["queue"], tmp_path_factory.mktemp("tracing"))) as cluster:
        cluster.begin()
        yield cluster.urls


def assert_child(child, parent):
    assert child.context.trace_id == parent.context.trace_id
    assert child.parent.span_id == parent.context.span_id


async def test_concurrent_producers_keep_their_own_traces(urls):
    headers, producers = {"kind": 1}, {}

    async def send(method):
        body = [method] if method.endswith("_many") else method
        name = "events" if method.startswith("publish") else "jobs"
        incoming = extract({"traceparent": TRACEPARENT, "tracestate": "vendor=1"})
        with tracer.start_as_current_span(method, incoming) as producers[method]:
            await getattr(client, method)(name, body, headers=headers)

    async with QueueClient(urls) as client, aclosing(client.consume("jobs")) as messages:
        await client.subscribe("events", "jobs")
        await asyncio.gather(*map(send, ("produce", "produce_many", "publish", "publish_many")))
        while producers:
            async with await anext(messages) as message:
                span = tracer.start_span("work")
            assert_child(span, producers.pop(message.body))
            assert span.context.trace_state["vendor"] == "1"
            assert message.headers["kind"] == 1
            assert trace.get_current_span() is trace.INVALID_SPAN
    assert headers == {"kind": 1}


def test_blocking_client_continues_the_trace_after_a_failed_attempt(urls, caplog):
    with blocking.QueueClient(urls) as client, closing(client.consume("retried")) as messages:
        with tracer.start_as_current_span("request") as producer:
            client.produce("retried", 1)
        with tracer.start_as_current_span("worker") as worker:
            for attempt in (1, 2):
                with suppress(LookupError), next(messages):
                    assert_child(tracer.start_span("work"), producer)
                    if attempt == 1:
                        raise LookupError
                assert trace.get_current_span() is worker
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


def test_application_that_propagates_the_context_itself_is_unaffected(urls):
    with blocking.QueueClient(urls) as client, closing(client.consume("manual")) as messages:
        with tracer.start_as_current_span("request"):
            client.produce("manual", 1, headers={"traceparent": TRACEPARENT})
        message = next(messages)
        assert message.headers == {"traceparent": TRACEPARENT}
        with tracer.start_as_current_span("work", extract(message.headers)) as span, message:
            assert trace.get_current_span() is span


def test_missing_or_malformed_context_is_ignored(urls):
    with blocking.QueueClient(urls) as client, closing(client.consume("malformed")) as messages:
        for headers in (None, {"traceparent": 7, "tracestate": None}, {"traceparent": "00-x"}):
            client.produce("malformed", 1, headers=headers)
            with tracer.start_as_current_span("worker") as span, next(messages) as message:
                assert trace.get_current_span() is span
                assert message.headers == (headers or {})


def test_client_never_imports_opentelemetry_first(urls):
    program = f"""
import sys
from message_queue.blocking import QueueClient
with QueueClient({urls!r}) as client:
    client.produce("untraced", 1, headers={{"traceparent": {TRACEPARENT!r}}})
    with next(client.consume("untraced")):
        assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[2], check=True)


async def test_span_that_was_started_for_a_message_stays_current_and_is_linked(urls):
    def check(span):
        assert trace.get_current_span() is span
        assert [link.context.span_id for link in span.links] == [int("b2" * 8, 16)]

    def consume_blocking():
        with blocking.QueueClient(urls) as client, closing(client.consume("linked")) as messages:
            message = next(messages)
            with tracer.start_as_current_span("process") as span, message:
                check(span)

    async with QueueClient(urls) as client, aclosing(client.consume("linked")) as messages:
        await client.produce_many("linked", [1, 2], headers={"traceparent": TRACEPARENT})
        message = await anext(messages)
        with tracer.start_as_current_span("process") as span:
            async with message:
                check(span)
    await asyncio.to_thread(consume_blocking)
