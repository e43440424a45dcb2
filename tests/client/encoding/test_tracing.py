"""Spans and baggage with OpenTelemetry, and the trace of what follows a batch."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from raftq import AsyncClient, Delivery, NewMessage, NextMessage, NotFound, Refused, SyncDelivery, Worker
from raftq.client.consuming.delivery import lease_of
from raftq.client.encoding import tracing
from raftq.client.encoding.body_encoding import ATTRIBUTES_MAX
from raftq.client.models import Attribute
from tests.client.fake_nodes import Node


@pytest.fixture(autouse=True)
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


@contextmanager
def web_request(tenant: str = "acme") -> Iterator[Any]:
    attached = context.attach(baggage.set_baggage("tenant", tenant))
    try:
        with trace.get_tracer("web").start_as_current_span("request") as span:
            yield span.get_span_context()
    finally:
        context.detach(attached)


@pytest.mark.sweep
async def test_a_handler_continues_the_span_that_sent_its_message(
    client: AsyncClient, exporter: InMemorySpanExporter
) -> None:
    worker, tenants = Worker(client), list[object]()

    @worker.handler("jobs", backoff_seconds=0)
    def charge() -> None:
        tenants.append(baggage.get_baggage("tenant"))
        if len(tenants) == 1:
            raise ValueError("no card")

    with web_request() as request:
        enqueued = await charge.aenqueue()
    await worker.run(signals=False, until_empty=True)
    spans: Any = exporter.get_finished_spans()
    send, _, failed, succeeded = spans
    assert tenants == ["acme", "acme"]
    assert (send.name, send.kind, send.parent.span_id) == ("send jobs", trace.SpanKind.PRODUCER, request.span_id)
    assert (failed.name, failed.kind) == ("process jobs", trace.SpanKind.CONSUMER)
    assert failed.parent.span_id == failed.links[0].context.span_id == send.context.span_id
    assert succeeded.attributes == {
        "messaging.system": "raftq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "jobs",
        "messaging.message.id": enqueued.id,
        "raftq.handler": "charge",
    }
    assert failed.attributes == {**succeeded.attributes, "error.type": "ValueError"}
    assert (failed.status.is_ok, succeeded.status.is_ok) == (False, True)


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["coroutine", "thread", "bulk"])
@pytest.mark.parametrize(
    ("method", "reason", "failure"),
    [("nack", None, "nacked"), ("reject", None, "rejected"), ("release", "503", "released"), ("release", None, None)],
)
async def test_a_span_shows_a_failure_that_the_handler_reports_itself(client, exporter, mode, method, reason, failure):
    async def in_loop(delivery: Delivery) -> None:
        if delivery.deliveries == 1:
            await getattr(delivery, method)(reason=reason)

    def in_thread(delivery: SyncDelivery) -> None:
        if delivery.deliveries == 1:
            getattr(delivery, method)(reason=reason)

    async def in_bulk(_bodies: list[int], deliveries: list[Delivery]) -> None:
        await in_loop(deliveries[0])

    worker = Worker(client)
    if mode == "bulk":
        worker.bulk_handler("jobs", size=1, retries=0, dead_letter_queue="dead")(in_bulk)
    else:
        worker.handler("jobs", retries=0, dead_letter_queue="dead")(in_thread if mode == "thread" else in_loop)
    await client.queue("jobs").enqueue(1)
    await worker.run(signals=False, until_empty=True)
    span = min(exporter.get_finished_spans(), key=lambda span: span.start_time)
    assert (span.attributes.get("error.type"), span.status.is_ok) == (failure, failure is None)


@pytest.mark.sweep
@pytest.mark.parametrize("failure", ["TimeoutError", "SystemExit", "rejected"])
async def test_a_span_names_the_failure_that_the_worker_finds_after_the_call(client, exporter, failure):
    worker, timeout = Worker(client), 0.01 if failure == "TimeoutError" else None
    started = asyncio.Event()

    @worker.handler("jobs", retries=0, dead_letter_queue="dead", timeout_seconds=timeout)
    async def charge() -> str:
        started.set()
        if failure == "SystemExit":
            raise SystemExit
        if timeout:
            await asyncio.Event().wait()
        return "too large" * 10_000

    @worker.handler("mails")
    async def mail(_text: str) -> None: ...

    while not started.is_set():  # on a busy machine, the timeout can pass before the call and its span begin
        await charge.aenqueue(then=mail.with_result())
        await worker.run(signals=False, until_empty=True)
    assert [span.attributes["error.type"] for span in exporter.get_finished_spans()] == [failure]


@pytest.mark.sweep
@pytest.mark.parametrize("noticed_by", ["the extension", "the ack"])
async def test_a_span_shows_a_lost_lease(client, exporter, noticed_by):
    worker = Worker(client)

    @worker.handler("jobs", retries=0, dead_letter_queue="dead")
    async def charge(delivery: Delivery) -> None:
        await client.reject("jobs", [delivery.receipt])
        if noticed_by == "the extension":
            # As in a worker, the extension has a task of its own: only from there does it cancel the job.
            await asyncio.gather(lease_of(delivery).extend(), asyncio.Event().wait())

    await client.queue("jobs").enqueue(1)
    await worker.run(signals=False, until_empty=True)
    [span] = exporter.get_finished_spans()
    assert (span.attributes["error.type"].rpartition(".")[2], span.status.is_ok) == ("LeaseLost", False)


async def test_a_request_is_one_span_and_only_within_a_trace(
    client: AsyncClient, exporter: InMemorySpanExporter
) -> None:
    messages = [NewMessage(body=1), NewMessage(body=2)]
    await client.enqueue("jobs", messages)
    with web_request():
        await client.enqueue("jobs", messages)
        with pytest.raises(NotFound):
            await client.publish("news", messages)
    spans: Any = exporter.get_finished_spans()
    sent, refused, _ = spans
    assert sent.attributes["messaging.batch.message_count"] == 2
    assert (refused.name, refused.attributes["error.type"]) == ("send news", "raftq.client.errors.NotFound")


async def test_baggage_is_left_out_if_it_is_too_large_or_disabled(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    with web_request("a" * 4000):
        await client.queue("jobs").enqueue(1, attributes={"long": "b" * 5000})
    monkeypatch.setattr(propagate, "get_global_textmap", TraceContextTextMapPropagator)
    with web_request():
        await client.queue("jobs").enqueue(2)
    found = [set(message.attributes) for message in (await client.peek("jobs")).messages]
    assert found == [{"traceparent", "long"}, {"traceparent"}]


@pytest.mark.parametrize(("value", "is_copied"), [("tenant=acme", True), ("two suitcases", False)])
def test_without_opentelemetry_only_baggage_in_the_w3c_format_is_copied(
    monkeypatch: pytest.MonkeyPatch, value: str, is_copied: bool
) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace")
    with tracing.consumer_span("jobs", "1-0-1", {"baggage": value}):
        assert tracing.outgoing_attributes() == ({"baggage": value} if is_copied else {})


def after(**fields: Any) -> NextMessage:
    return NextMessage(queue="after", body=1, **fields)


async def attributes_after(client: AsyncClient) -> dict[str, Attribute]:
    [message] = await client.lease("after")
    await client.ack("after", [message.receipt])
    return message.attributes


async def test_what_follows_a_batch_is_in_the_trace_that_created_it(node: Node, client: AsyncClient) -> None:
    batch = client.batch("import", then=[after(attributes={"traceparent": "own"}), after(then=after())])
    with web_request() as first:
        await batch.create()
    with web_request("other"):
        await batch.create()
        with pytest.raises(Refused, match="another batch"):
            await client.batch("import", then=after()).create()
    await batch.create()
    await batch.close()
    assert (await attributes_after(client))["traceparent"] == "own"
    for _ in range(2):
        attributes = await attributes_after(client)
        assert f"{first.trace_id:032x}" in str(attributes["traceparent"])
        assert attributes["baggage"] == "tenant=acme"


async def test_a_batch_has_no_trace_if_its_follow_up_has_no_room(client: AsyncClient) -> None:
    batch = client.batch("import", then=after(attributes={str(number): number for number in range(ATTRIBUTES_MAX)}))
    for _ in range(2):
        with web_request():
            await batch.create()
    await batch.close()
    assert "traceparent" not in await attributes_after(client)


async def test_a_bulk_call_has_one_span_that_links_its_messages(
    client: AsyncClient, exporter: InMemorySpanExporter
) -> None:
    worker, traces = Worker(client), []

    @worker.bulk_handler("jobs", size=5)
    async def store(_numbers: list[int]) -> None: ...

    for number in range(2):
        with web_request() as request:
            traces.append(request.trace_id)
            await store.enqueue(number)
    await worker.run(signals=False, until_empty=True)
    [span] = [span for span in exporter.get_finished_spans() if span.name == "process jobs"]
    assert [link.context.trace_id for link in span.links] == traces
