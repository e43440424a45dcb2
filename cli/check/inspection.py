"""Judges one message: takes the steps of a worker, with the worker's own code, up to the call of the handler."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Union, cast, get_args, get_origin

from raftq.cli.check.error_texts import describe, safe_name
from raftq.cli.check.ignored_fields import declared_names, ignored_fields
from raftq.cli.check.report import Problem
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import one_line
from raftq.client.models import Message
from raftq.client.worker.bulk.handler import BulkHandler
from raftq.client.worker.delivery import HandlerDelivery, Rejected
from raftq.client.worker.handler import Handler
from raftq.client.worker.kind_routing import KIND, select_handler
from raftq.client.worker.parameters import interpretations, is_deterministic, may_pass_elsewhere
from raftq.client.worker.run_loop import QueueBinding
from raftq.client.worker.worker import Worker

_CONTAINERS = (dict, Mapping, list, Sequence, tuple)


class _Unleased:
    """The part of a `Delivery` that selects a handler and yields its arguments."""

    parts = Delivery.parts

    def __init__(self, message: Message) -> None:
        self.body, self.attributes = message.body, message.attributes

    def for_threads(self) -> _Unleased:
        return self


class Inspector:
    """bindings: the worker's bindings of one queue, with their client. There are several if handlers have `groups`."""

    def __init__(self, worker: Worker, bindings: Sequence[QueueBinding]) -> None:
        self._worker, self._bindings = worker, bindings
        self.handlers = [handler for binding in bindings for handler in binding.handlers]
        self._declared = {
            handler: declared_names(body.kind) for handler in self.handlers if (body := handler.parameters.body)
        }

    def __call__(self, message: Message) -> list[Problem] | None:
        """Return the problems of a message, or None if the worker would not lease it."""
        for binding in self._bindings:
            if not binding.options["groups"] or message.group in binding.options["groups"]:
                return self._problems(binding, message)
        return None

    def _problems(self, binding: QueueBinding, message: Message) -> list[Problem]:
        assert binding.client is not None
        if (reason := binding.client._coding.decode_error(message.body)) is not None:
            return [Problem("error", "the worker cannot decode the body: it lacks the codec or the key", reason)]
        delivery = cast("HandlerDelivery", _Unleased(message))
        try:
            handler = select_handler(binding.queue, binding.handlers, delivery)
        except Rejected as error:
            return [Problem("error", _routing_text(binding.handlers, message), str(error))]
        except Exception as error:  # of a validator, while the body was tried with each handler
            return [Problem("error", f"no handler can be selected: {describe(error, ())}", one_line(error))]
        try:
            arguments = handler.parameters.arguments(delivery)
        except Exception as error:
            return [self._mismatch(handler, error)]
        converter = handler.parameters.body
        if converter is None:
            return [Problem("untyped", f"`{handler.name}` takes only the delivery, so its bodies were not checked")]
        if converter.kind is NoneType and message.body and not any(each is None for each in arguments):
            return [Problem("warning", f"`{handler.name}` would ignore the body, since it has no parameter for it")]
        if _is_untyped(converter.kind):
            return [Problem("untyped", f"`{handler.name}` declares no fields, so its bodies were not checked")]
        arguments = arguments[0] if isinstance(handler, BulkHandler) else arguments
        value = next((argument for argument in arguments if argument is not delivery), None)
        if (problem := self._worker._call_problem(binding.queue, value)) is not None:
            return [Problem("error", *problem)]
        *_, body = interpretations(message.body)
        paths = ignored_fields(body, value, self._declared[handler])
        return [Problem("warning", f"`{handler.name}` would ignore the field `{path}`") for path in paths]

    def _mismatch(self, handler: Handler, error: Exception) -> Problem:
        cause = error.__cause__ if isinstance(error, Rejected) else None
        reason, unless = describe(cause or error, self._declared[handler]), ""
        if self._worker._middlewares and not isinstance(handler, BulkHandler):
            unless = ", unless a middleware rewrites it"
        elif isinstance(cause, Exception) and _may_pass(cause, self._declared[handler]):
            unless = ", unless its validator decides differently in the worker"
        text = f"`{handler.name}` would reject the body{unless}: {reason}"
        return Problem("warning" if unless else "error", text, str(error) if cause else one_line(error))


def _is_untyped(kind: Any) -> bool:
    """Return whether a type says nothing about the fields of a body, as `Any`, `dict | None` and `list[dict]` do."""
    origin, arguments = get_origin(kind) or kind, [each for each in get_args(kind) if each is not ...]
    if origin in (Union, UnionType):
        return any(map(_is_untyped, arguments))
    if origin in _CONTAINERS:
        return all(map(_is_untyped, arguments[1:] if origin in (dict, Mapping) else arguments))
    return kind in (Any, object)


def _may_pass(error: Exception, declared: Collection[str]) -> bool:
    """Return whether the worker might accept the body. A validator's doubtful error does not excuse a missing field.

    The location of an error names the member of a union. Such an error is not final, since another member may fit.
    """
    details = errors() if callable(errors := getattr(error, "errors", None)) else ()
    return may_pass_elsewhere(error) and not any(
        is_deterministic(detail) and all(isinstance(step, int) or step in declared for step in detail["loc"])
        for detail in details
    )


def _routing_text(handlers: Sequence[Handler], message: Message) -> str:
    if (kind := message.attributes.get(KIND)) is not None:
        return f"no handler has the kind `{safe_name(kind)}`"
    fitting = " and ".join(f"`{handler.name}`" for handler in handlers if handler.fits(message.body))
    return f"the message has no kind, and its body fits {fitting or 'no handler'}"
