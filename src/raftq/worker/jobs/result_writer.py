"""`ResultWriter`: writes and checks the result of a job when its function returns.

That happens in the job's own thread or task. The next job may reuse the returned object before this one is settled,
and only the job's context has the language of a lazy string.
"""

import functools
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, NamedTuple

from raftq.client.consuming.delivery import Delivery, lease_of, passes_result
from raftq.client.values.check import Receiver, check_result, for_next_steps, refuse_base64, refuse_defaults
from raftq.client.values.columns import has_pending_row
from raftq.client.values.hand_over import IMMUTABLE, hand_over
from raftq.client.values.value_type import NextSteps, ValueType
from raftq.client.values.writing import DumpingOnce, Dumps
from raftq.worker.arguments.annotations import return_type
from raftq.worker.threads.thread_pool import LAZY


class WrittenResult(NamedTuple):
    """Takes the place of a returned value until the settlement."""

    sent: Any = None
    #: Why the result cannot be stored. It is no failure of the job, so only the settlement raises it.
    refusal: Exception | None = None


class ResultWriter:
    """declared: returns the type with which the results are read back, or None.
    next_steps: returns the steps that get a job's result, or None unless all are known.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        declared: Callable[[], ValueType | None],
        next_steps: Callable[[Delivery], NextSteps | None],
    ) -> None:
        self._name = name
        self._function = function
        self._declared = declared
        self._next_steps = next_steps

    @functools.cached_property
    def _annotated(self) -> ValueType:
        """A handler's return annotation, which its reader may use. One that cannot be resolved counts as `Any`."""
        with suppress(Exception):  # an annotation is arbitrary code
            return ValueType(return_type(self._function, {}))
        return ValueType()

    def at_return(self, delivery: Delivery, result: Any, dumps: Dumps | None = None) -> Any:
        """Return a `WrittenResult`, or the result itself if it is written later.

        That includes a result with a pending row, which gets its id when a middleware commits it.

        dumps: shared by the messages of one call, since their results may contain the same model.
        """
        if not is_mutable_value(result) or has_pending_row(result):
            return result

        try:
            return WrittenResult(self.to_send(delivery, result, dumps))
        except (TypeError, ValueError) as error:
            return WrittenResult(refusal=error)

    def to_send(self, delivery: Delivery, result: Any, dumps: Dumps | None = None) -> Any:
        """Return the wire form of a result. Raises TypeError or ValueError if it has none, or would arrive wrong."""
        if result is None:
            return None
        if type(result) is WrittenResult:
            if result.refusal is not None:
                raise result.refusal
            return result.sent

        receiver: Receiver = "caller"
        if delivery.needs_result:
            receiver = "next step" if passes_result(delivery) else "batch"

        bytes_max = lease_of(delivery).keeper.coding.result_bytes_max
        with DumpingOnce(dumps):
            handed = hand_over(result, bytes_max)
            declared = self._declared()
            check_result(self._name, handed, declared, receiver, bytes_max)
            if declared is None:
                refuse_base64(result, handed.text, self._annotated, receiver)
                refuse_defaults(handed, self._annotated, receiver)
            if receiver == "next step":
                handed = for_next_steps(self._name, handed, declared, self._next_steps(delivery), bytes_max)
        return result if issubclass(type(result), str) else handed  # the codec looks for its prefix in a text


def is_mutable_value(result: Any) -> bool:
    """Return False for a value that cannot change, and for what the caller of a function must still await or refuse."""
    kind: Any = type(result)
    return _is_mutable_class(kind)


@functools.lru_cache(maxsize=1024)
def _is_mutable_class(kind: type) -> bool:
    return not issubclass(kind, (*IMMUTABLE, WrittenResult, Awaitable, Future, *LAZY, BaseException, type))
