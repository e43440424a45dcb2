"""Judges one message: takes the steps of a worker, with the worker's own code, up to the call of the handler."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Protocol, Union, cast, get_args, get_origin, runtime_checkable

from raftq.cli.check.report import Problem, Verdict
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.kinds import KIND
from raftq.client.errors import one_line
from raftq.client.models import Message
from raftq.client.values.dropped_fields import declared_names, ignored_fields
from raftq.client.values.error_texts import describe, safe_name
from raftq.worker.arguments import wait_for_warnings
from raftq.worker.arguments.kind_routing import select_handler
from raftq.worker.arguments.parameters import interpretations, is_deterministic, may_pass_elsewhere
from raftq.worker.bulk.handler import BulkHandler
from raftq.worker.declaring.bindings import QueueBinding
from raftq.worker.delivery import HandlerDelivery, Rejected
from raftq.worker.jobs.handler import Handler
from raftq.worker.tasks.handler import TaskHandler
from raftq.worker.worker import Worker

_CONTAINERS = (dict, Mapping, list, Sequence, tuple)
#: Errors of pydantic's types that are written in Python. They look like a program's validation errors, but depend
#: only on the body. The errors about files, imports and time zones depend on the machine, and are not listed.
_PYDANTIC_ERRORS = re.compile(
    "base64_decode|byte_size(_unit)?|color_error|fraction_parsing|sequence_str|(bytes|path)_type"
    "|ip_(any|v4|v6)_(address|interface|network)|pattern_(regex|(bytes_|str_)?type)|payment_card_number_.*"
)


@runtime_checkable
class RunsTasks(Protocol):
    """A worker whose handler calls the task that the body names, as for Django."""

    def _task_name(self, body: Any, /) -> str: ...

    def _task_names(self, queue: str, /) -> list[str]: ...

    def _task_problem(self, queue: str, body: Any, /) -> Problem | None: ...


class _Unleased:
    """The part of a `Delivery` that selects a handler and yields its arguments."""

    parts = Delivery.parts

    def __init__(self, message: Message) -> None:
        self.body = message.body
        self.attributes = message.attributes

    def for_threads(self) -> _Unleased:
        return self


class Inspector:
    """bindings: the worker's bindings of one queue, with their client. There are several if handlers have `groups`."""

    def __init__(self, worker: Worker, bindings: Sequence[QueueBinding]) -> None:
        self._worker = worker
        self._bindings = bindings
        self.handlers = [handler for binding in bindings for handler in binding.handlers]
        self._declared = {
            handler: declared_names(body.kind) for handler in self.handlers if (body := handler.parameters.body)
        }
        dispatches = any(handler.has_options_per_message for handler in self.handlers)
        self._tasks = worker if dispatches and isinstance(worker, RunsTasks) else None
        #: Whether several handlers or tasks share the queue.
        self.is_shared = self._tasks is not None or len(self.handlers) > 1
        uses = Counter(handler.name for handler in self.handlers)
        self._names = {
            handler: handler.name + (f" #{number}" if uses[handler.name] > 1 else "")
            for number, handler in enumerate(self.handlers, 1)
        }

    def __call__(self, message: Message) -> Verdict | None:
        """Return the problems of a message, or None if the worker would not lease it."""
        binding = self._binding(message)
        return None if binding is None else Verdict(self._problems(binding, message), self.handler_name(message))

    def handler_names(self) -> list[str]:
        """Return the names of the queue's handlers or tasks. This may import the program's modules."""
        return self._tasks._task_names(self._bindings[0].queue) if self._tasks else [*self._names.values()]

    def handler_name(self, message: Message) -> str | None:
        """Return the name of the handler or task that would get the message, if there is one."""
        if (binding := self._binding(message)) is None:
            return None
        delivery = cast("HandlerDelivery", _Unleased(message))
        try:
            handler = select_handler(binding.queue, binding.handlers, delivery)
            if self._tasks is not None and (convert := handler.parameters.body) is not None:
                return safe_name(self._tasks._task_name(convert(delivery)))
        except Exception:  # `_problems` reports the error
            return None
        return self._names[handler]

    def _binding(self, message: Message) -> QueueBinding | None:
        for binding in self._bindings:
            if not binding.options["groups"] or message.group in binding.options["groups"]:
                return binding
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
        problems = self._body_problems(binding, handler, message, delivery)
        if message.wait_for is not None and not handler.parameters.takes_delivery:
            problems.append(Problem("warning", wait_for_warnings.warning_text(handler.name)))
        return problems

    def _body_problems(
        self, binding: QueueBinding, handler: Handler, message: Message, delivery: HandlerDelivery
    ) -> list[Problem]:
        if isinstance(handler, TaskHandler):
            return _call_problems(handler, message)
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
        if self._tasks and (problem := self._tasks._task_problem(binding.queue, value)) is not None:
            return [problem]
        *_, body = interpretations(message.body)
        paths = ignored_fields(converter.kind, converter.read, body, value, self._declared[handler])
        return [Problem("warning", f"`{handler.name}` would ignore the field `{path}`") for path in paths]

    def _mismatch(self, handler: Handler, error: Exception) -> Problem:
        cause = error.__cause__ if isinstance(error, Rejected) else None
        reason = describe(cause or error, self._declared[handler])
        unless = ""
        if self._worker._middlewares and not isinstance(handler, BulkHandler):
            unless = ", unless a middleware rewrites it"
        elif isinstance(cause, Exception) and _may_pass(cause, self._declared[handler]):
            unless = ", unless its validator decides differently in the worker"
        text = f"`{handler.name}` would reject the body{unless}: {reason}"
        return Problem("warning" if unless else "error", text, str(error) if cause else one_line(error), rejects=True)


def _call_problems(task: TaskHandler, message: Message) -> list[Problem]:
    try:
        task.decode(message.body, message.attributes)
    except Rejected as misfit:
        return [Problem("error", str(misfit), one_line(misfit.__cause__ or misfit), rejects=True)]
    except Exception as error:
        return [Problem("error", f"the job of `{task.name}` cannot be checked: {describe(error, ())}", one_line(error))]
    return []


def _is_untyped(kind: Any) -> bool:
    """Return whether a type says nothing about the fields of a body, as `Any`, `dict | None` and `list[dict]` do."""
    origin = get_origin(kind) or kind
    arguments = [each for each in get_args(kind) if each is not ...]
    if origin in (Union, UnionType):
        return any(map(_is_untyped, arguments))
    if origin in _CONTAINERS:
        return all(map(_is_untyped, arguments[1:] if origin in (dict, Mapping) else arguments))
    return kind in (Any, object)


def _may_pass(error: Exception, declared: Collection[str]) -> bool:
    """Return whether the worker might accept the body. A validator's doubtful error does not excuse a missing field.

    The location of an error names the member of a union. Such an error is not final, since another member may fit.
    """
    if not callable(errors := getattr(error, "errors", None)):
        return may_pass_elsewhere(error)
    certain = [detail for detail in errors() if _is_certain(detail)]
    return len(certain) < len(errors()) and not any(
        all(isinstance(step, int) or step in declared for step in detail["loc"]) for detail in certain
    )


def _is_certain(detail: Mapping[str, Any]) -> bool:
    """Return whether one of pydantic's own deterministic rules has raised the error."""
    is_of_email = detail["msg"].startswith("value is not a valid email address")  # its type is only `value_error`
    return is_deterministic(detail) or is_of_email or _PYDANTIC_ERRORS.fullmatch(detail["type"]) is not None


def _routing_text(handlers: Sequence[Handler], message: Message) -> str:
    if (kind := message.attributes.get(KIND)) is not None:
        missing = "no task has the name" if handlers[0].is_task else "no handler has the kind"
        return f"{missing} `{safe_name(kind)}`"
    fitting = " and ".join(f"`{handler.name}`" for handler in handlers if handler.fits(message.body))
    return f"the message has no kind, and its body fits {fitting or 'no handler'}"
