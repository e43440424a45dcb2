"""Propagates the trace context from the program that enqueues a message to the message's handler.

The context is in the message's attributes `traceparent`, `tracestate` and `baggage`, in the W3C formats. If the program
uses OpenTelemetry, sends and handlers become spans that follow its semantic conventions for messaging. Otherwise the
attributes are just copied to the messages that a handler enqueues.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from typing import Any

from raftq.client.errors import one_line
from raftq.client.integrations import BestEffort, imported, report_failure
from raftq.client.models import Attribute
from raftq.requests import TRACE_FIELDS

#: A program counts as using OpenTelemetry if it has imported this module.
OPENTELEMETRY = "opentelemetry.trace"
_LIBRARY = "OpenTelemetry"

#: Trace context of the message that the current task handles. Used only without OpenTelemetry.
_current: ContextVar[Mapping[str, str]] = ContextVar("raftq_trace", default={})  # noqa: B039 - never modified
_job_span: ContextVar[JobSpan | None] = ContextVar("raftq_job_span", default=None)
NO_SPAN = nullcontext()


class JobSpan:
    """Keeps the consumer span that starts in this block open until the block ends, when the job's outcome is known.

    The span's duration is still that of the handler's call.
    """

    def __init__(self, handler: str) -> None:
        self.handler = handler
        self.span: Any = None
        self.ended_at_ns: int | None = None
        #: An exception, or the value for `error.type`. It replaces what the call has raised, such as a cancellation.
        self.failure: BaseException | str | None = None

    def __enter__(self) -> JobSpan:
        self._token = _job_span.set(self)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        _job_span.reset(self._token)
        failure = error if self.failure is None else self.failure
        self.failure = None  # a timer or a connection may keep a copy of the job's context, and with it this object
        if self.span is None:
            return

        try:
            if failure is not None:
                _mark_failed(self.span, failure)
            self.span.end(self.ended_at_ns)
        except Exception as tracing_error:
            report_failure(_LIBRARY, tracing_error)


def job_span(handler: str) -> AbstractContextManager[JobSpan | None]:
    return JobSpan(handler) if imported(OPENTELEMETRY) else NO_SPAN


def outgoing_attributes() -> Mapping[str, str]:
    """Return the current trace context as attributes for new messages. Empty if there is no trace."""
    if not imported(OPENTELEMETRY):
        return _current.get()
    carrier: dict[str, str] = {}
    try:
        for propagator in _propagators():
            propagator.inject(carrier)
    except Exception as error:
        report_failure(_LIBRARY, error)
    return carrier


def trace_id(attributes: Mapping[str, Attribute]) -> str | None:
    """Return the id of the current trace, or else the trace id in these message attributes."""
    _, _, trace = str(outgoing_attributes().get("traceparent") or attributes.get("traceparent")).partition("-")
    return trace.partition("-")[0] or None


def producer_span(destination: str, count: int = 1) -> AbstractContextManager[None]:
    """Run the block in a producer span, if OpenTelemetry is recording the current trace.

    No span is created outside of a trace, since bulk loads and outbox relays would then start a trace for each request.
    """
    if not _is_recording():
        return NO_SPAN
    attributes = {} if count == 1 else {"messaging.batch.message_count": count}
    return _span("send", destination, attributes, kind=imported(OPENTELEMETRY).SpanKind.PRODUCER)


def no_new_http_trace() -> AbstractContextManager[None]:
    """Keep OpenTelemetry's instrumentation of aiohttp from tracing the block, unless a span is being recorded.

    Otherwise each long poll, probe and lease extension of an idle worker would start a trace.
    """
    utilities = imported("opentelemetry.instrumentation.utils")
    suppress = getattr(utilities, "suppress_http_instrumentation", None)
    if suppress is None or _is_recording():
        return NO_SPAN
    return BestEffort(_LIBRARY, suppress())


@contextmanager
def untraced() -> Iterator[None]:
    """Keep raftq's own queries in the block out of OpenTelemetry's traces, and out of the jobs' scopes in Sentry."""
    utilities = imported("opentelemetry.instrumentation.utils")
    suppress = getattr(utilities, "suppress_instrumentation", nullcontext)
    isolate = getattr(imported("sentry_sdk"), "isolation_scope", nullcontext)
    with BestEffort(_LIBRARY, suppress()), BestEffort("Sentry", isolate()):
        yield


def _is_recording() -> bool:
    trace = imported(OPENTELEMETRY)
    return trace is not None and trace.get_current_span().is_recording()


def consumer_span(queue: str, message_id: str, attributes: Mapping[str, Attribute]) -> AbstractContextManager[None]:
    """Run the block in the message's trace, and in a consumer span if the program uses OpenTelemetry."""
    has_trace = not attributes.keys().isdisjoint(TRACE_FIELDS)
    if not has_trace and not imported(OPENTELEMETRY) and not _current.get(None):
        return NO_SPAN
    return _consumer_span(queue, message_id, attributes)


@contextmanager
def bulk_consumer_span(queue: str, attributes: Sequence[Mapping[str, Attribute]]) -> Iterator[None]:
    """Run the block in a new trace, whose span links the trace of each message, if the program uses OpenTelemetry."""
    with continue_trace({}):
        if not imported(OPENTELEMETRY):
            yield
            return
        from opentelemetry import trace

        links = []
        for parent in dict.fromkeys(str(each["traceparent"]) for each in attributes if "traceparent" in each):
            with continue_trace({"traceparent": parent}):
                if (producer := trace.get_current_span().get_span_context()).is_valid:
                    links.append(trace.Link(producer))
        count = {"messaging.batch.message_count": len(attributes)}
        with _span("process", queue, count, kind=trace.SpanKind.CONSUMER, links=links):
            yield


@contextmanager
def _consumer_span(queue: str, message_id: str, attributes: Mapping[str, Attribute]) -> Iterator[None]:
    carrier = {name: str(attributes[name]) for name in TRACE_FIELDS if name in attributes}
    # A `baggage` attribute without "=" is not W3C baggage. The program uses that name for something else.
    if "baggage" in carrier and "=" not in carrier["baggage"]:
        del carrier["baggage"]
    with continue_trace(carrier):
        if not imported(OPENTELEMETRY):
            yield
            return
        from opentelemetry import trace

        producer = trace.get_current_span().get_span_context()
        links = [trace.Link(producer)] if producer.is_valid else []
        with _span("process", queue, {"messaging.message.id": message_id}, kind=trace.SpanKind.CONSUMER, links=links):
            yield


@contextmanager
def continue_trace(trace: Mapping[str, str]) -> Iterator[None]:
    """Run the block in a trace context that `outgoing_attributes` has returned, possibly in another process."""
    if not imported(OPENTELEMETRY):
        token = _current.set(trace)
        try:
            yield
        finally:
            _current.reset(token)
        return

    with BestEffort(_LIBRARY, _attach_trace(trace)):
        yield


@contextmanager
def _attach_trace(trace: Mapping[str, str]) -> Iterator[None]:
    from opentelemetry import context

    extracted = context.Context()
    for propagator in _propagators():
        extracted = propagator.extract(trace, extracted)
    attached = context.attach(extracted)
    try:
        yield
    finally:
        context.detach(attached)


def _span(operation: str, destination: str, attributes: Mapping[str, Attribute], **options: Any) -> BestEffort:
    """OpenTelemetry passes on the exceptions of the program's own components, such as a sampler."""
    return BestEffort(_LIBRARY, _open_span(operation, destination, attributes, **options))


@contextmanager
def _open_span(operation: str, destination: str, attributes: Mapping[str, Attribute], **options: Any) -> Iterator[None]:
    from opentelemetry import trace

    common = {
        "messaging.system": "raftq",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
        **attributes,
    }
    tracer = trace.get_tracer("raftq")
    job = _job_span.get() if operation == "process" else None
    if job is not None and job.span is None:
        common["raftq.handler"] = job.handler
        options["end_on_exit"] = False
    else:
        job = None
    with tracer.start_as_current_span(f"{operation} {destination}", attributes=common, **options) as span:
        if job is not None:
            job.span = span
        try:
            yield
        except BaseException as error:
            _mark_failed(span, error)
            raise
        finally:
            if job is not None:
                job.ended_at_ns = time.time_ns()


def _mark_failed(span: Any, failure: BaseException | str) -> None:
    from opentelemetry.trace import StatusCode

    if span.is_recording():  # the span of an abandoned task has ended
        name = f"{type(failure).__module__}.{type(failure).__qualname__}".removeprefix("builtins.")
        span.set_attribute("error.type", failure if isinstance(failure, str) else name)
        span.set_status(StatusCode.ERROR, failure if isinstance(failure, str) else one_line(failure))


def _propagators() -> tuple[Any, ...]:
    """Return the propagators for the W3C formats.

    Baggage is included only if the program's own propagators include it.
    """
    from opentelemetry.propagate import get_global_textmap

    return _w3c_propagators("baggage" in get_global_textmap().fields)


@cache
def _w3c_propagators(with_baggage: bool) -> tuple[Any, ...]:
    from opentelemetry.baggage.propagation import W3CBaggagePropagator
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    trace_context = TraceContextTextMapPropagator()
    return (trace_context, W3CBaggagePropagator()) if with_baggage else (trace_context,)
