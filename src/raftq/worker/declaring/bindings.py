"""The input of a worker's run loop: the queues with their handlers, and the limits."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from raftq.client.client import AsyncClient
from raftq.client.consuming.lease import WorkSpec
from raftq.worker.arguments.kind_routing import HandlerList
from raftq.worker.jobs.handler import Handler
from raftq.worker.options import QUEUE_SETTINGS

_OF_CONSUMERS = ("concurrency", "prefetch", "lease_seconds")


class QueueBinding(NamedTuple):
    """A queue with its handlers, their concurrency, and the options of its consumer."""

    queue: str
    #: The queue's handlers, one for each value of the message attribute `kind`.
    handlers: HandlerList[Handler]
    concurrency: int | None
    options: dict[str, Any]
    #: A separate client for this queue, which may be in another cluster. That cluster may be down while the other
    #: queues keep working. None: use the worker's client.
    client: AsyncClient | None = None

    @property
    def work(self) -> WorkSpec:
        """The combined name and the longest timeout of all handlers of the queue."""
        timeouts = [handler.work.timeout_seconds or math.inf for handler in self.handlers]
        longest = max(timeouts)
        name = ", ".join(handler.name for handler in self.handlers)
        return WorkSpec(name, None if longest == math.inf else longest)

    @property
    def may_have_breaker(self) -> bool:
        return any(each.retries.circuit_breaker_seconds or each.has_options_per_message for each in self.handlers)

    def resolve(self) -> None:
        """Run the lazy imports of the handlers' annotations, and make the checks that have waited for them."""
        for index, handler in enumerate(self.handlers):
            handler.resolve()
            if index and not handler.is_task:
                _check_handlers_share(self.queue, handler, self.handlers[:index])

    @property
    def key(self) -> tuple[str, tuple[str, ...]]:
        return self.queue, tuple(self.options["groups"] or ())


def add_handler(bindings: list[QueueBinding], queue: str, handler: Handler) -> QueueBinding:
    """Register a handler for a queue, next to any handlers that the queue has for other values of the `kind` attribute.

    Raises ValueError if the same messages already have a handler. In a notebook, running the same cell again replaces
    the handler instead.
    """
    options = handler.declared_options
    new = QueueBinding(queue, HandlerList([handler]), options.concurrency, options.consumer_arguments())
    groups = options.groups

    for index, binding in enumerate(bindings):
        if binding.queue != queue:
            continue
        others = binding.options["groups"]
        if groups and others and set(groups).isdisjoint(others):
            _check_same_settings(queue, handler, binding.handlers[0])
            continue

        compared = _handlers_to_compare(handler, binding.handlers)
        replaced = [other for other in compared if groups == others and handler.replaces(other)]
        if remaining := [other for other in compared if other not in replaced]:
            refuse_mixing(queue, handler, remaining)
            check = _check_tasks_share if handler.is_task else _check_handlers_share
            check(queue, handler, remaining)
            _check_same_settings(queue, handler, remaining[0])

        # Update the list in place: a running worker reads it, and so calls the new function. New options apply from
        # the worker's next run.
        binding.handlers.add(handler)
        for other in replaced:
            binding.handlers.discard(other)
        bindings[index] = new._replace(handlers=binding.handlers)
        return bindings[index]

    bindings.append(new)
    return new


def _handlers_to_compare(new: Handler, handlers: HandlerList[Handler]) -> list[Handler]:
    """The tasks of a queue agree with each other, so a new one needs only its namesake and one task that stays."""
    return list(dict.fromkeys([*handlers[:2], *handlers.of_kind(new.kind)] if new.is_task else handlers))


def refuse_mixing(queue: str, handler: Handler, others: Iterable[Handler]) -> None:
    for other in others:
        if other.is_task != handler.is_task:
            raise ValueError(
                f"{other.name} and {handler.name} both use {queue}, but tasks and handlers would take each other's "
                "messages: give one of them another queue"
            )


def _check_same_settings(queue: str, handler: Handler, other: Handler) -> None:
    """A setting applies to all jobs of a queue, so it must be visible at each of its functions."""
    for setting in QUEUE_SETTINGS:
        if getattr(handler.declared_options, setting) != getattr(other.declared_options, setting):
            raise ValueError(
                f"{other.name} and {handler.name} share the queue {queue}: give them the same {setting}, or different "
                "queues"
            )


def _check_tasks_share(queue: str, task: Handler, others: Sequence[Handler]) -> None:
    if any(other.kind == task.kind for other in others):
        raise ValueError(f"{queue} already has a task {task.name}: rename one function, or pass name=")

    for option in (*_OF_CONSUMERS, "process", "dead_letter_queue"):
        if getattr(task.declared_options, option) != getattr(others[0].declared_options, option):
            raise ValueError(
                f"{others[0].name} and {task.name} share the queue {queue}: give them the same {option}, or "
                "different queues"
            )


def _check_handlers_share(queue: str, handler: Handler, others: Sequence[Handler]) -> None:
    names = ", ".join(other.name for other in others)
    if any(each.takes_lists for each in (handler, *others)):
        raise ValueError(
            f"{queue} already has the handler {names}, and a bulk handler cannot share its messages: give "
            f"{handler.name} another queue"
        )

    own = handler.declared_options
    earlier = others[0].declared_options
    kinds = [each.kind for each in (handler, *others) if each.is_resolved or each.has_own_kind]
    if own.groups != earlier.groups or None in kinds or len(set(kinds)) < len(kinds):
        raise ValueError(
            f"{queue} already has the handler {names}, which would share the messages. Give {handler.name} "
            "another queue, or a dataclass or a `kind` of its own, or subscribe both queues to a topic"
        )
    if any(getattr(own, option) != getattr(earlier, option) for option in _OF_CONSUMERS):
        raise ValueError(
            f"{names} and {handler.name} share the messages of {queue}: give them the same concurrency, "
            "prefetch and lease_seconds"
        )


class Limits(NamedTuple):
    """A worker's concurrency limits."""

    #: Default number of concurrent jobs per handler.
    concurrency: int
    #: Maximum number of concurrent jobs of all handlers together, not counting those in processes.
    total_concurrency: int | None
    #: Number of handler processes. None: one per core, used only by handlers with `process=True`. 0: no processes, even
    #: for those handlers.
    processes: int | None
    #: A handler process is replaced after this many jobs, or above this size.
    max_jobs_per_process: int | None = None
    max_process_memory_bytes: int | None = None
