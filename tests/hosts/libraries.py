"""Runs `program.py` beside a library: `python -m libraries NAME`. Traces and events stay in this process."""

import asyncio
import importlib
import multiprocessing
import sys


def program():
    return importlib.import_module("program")


def beside_gevent():
    import gevent

    request = program().request

    async def other_greenlet():
        gevent.spawn(request).get()  # a task is running meanwhile
        call = asyncio.ensure_future(asyncio.to_thread(request))
        while not call.done():  # under gevent, the end of a thread does not wake the loop, also without raftq
            await asyncio.sleep(0.01)
        await call

    gevent.spawn(request).get()
    gevent.spawn(asyncio.run, other_greenlet()).get()


def beside_playwright():
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        program().request()
        playwright.request.new_context().dispose()
        program().request()


def in_child():
    program().request()


def with_start_method(method):
    program()
    child = multiprocessing.get_context(method).Process(target=in_child)
    child.start()
    child.join()
    assert child.exitcode == 0


async def run_a_job():
    """Run a correct job that cancels a task before it has started."""
    from raftq import Worker

    worker = Worker(retries=0, dead_letter_queue="dead")

    @worker.handler("worked")
    async def work(_: int) -> None:
        watchdog = asyncio.create_task(asyncio.sleep(60))
        await asyncio.to_thread(program().request)
        watchdog.cancel()
        unstarted = asyncio.create_task(asyncio.sleep(60))
        unstarted.cancel()
        await asyncio.wait([watchdog, unstarted])

    await work.aenqueue(1)
    await worker.run(until_empty=True)
    assert worker.counts.ended == {("worked", "acked"): 1}


def beside_sentry():
    import sentry_sdk
    from sentry_sdk.integrations.asyncio import AsyncioIntegration

    events = []

    class Sink(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    async def main():
        integrations = [AsyncioIntegration()]
        sentry_sdk.init("http://key@127.0.0.1/1", transport=Sink, integrations=integrations, traces_sample_rate=1)
        program()
        await run_a_job()
        sentry_sdk.capture_message("the end")

    asyncio.run(main())
    assert [event.get("message") for event in events] == ["the end"]


def beside_opentelemetry():
    from opentelemetry import trace
    from opentelemetry.instrumentation.aiohttp_client import AioHttpClientInstrumentor
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, sink = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(sink))
    trace.set_tracer_provider(provider)
    AioHttpClientInstrumentor().instrument()
    program()
    asyncio.run(run_a_job())
    with trace.get_tracer("shop").start_as_current_span("read"):
        program().client.stats()
    spans = sink.get_finished_spans()
    assert [span.name for span in spans if span.parent is None] == ["process worked", "read"]
    assert any(span.kind is trace.SpanKind.CLIENT for span in spans)


if __name__ == "__main__":
    name, *arguments = sys.argv[1:]
    globals()[name](*arguments)
