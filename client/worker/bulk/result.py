"""`BulkResult`: what a bulk handler returns to give single messages a failure or a result."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Generic, TypeVar

R = TypeVar("R")

#: The results that the running call of a bulk handler has created. The call must not drop one that has a failure.
created: ContextVar[list[BulkResult[Any]]] = ContextVar("raftq_bulk_results")


class BulkResult(Generic[R]):
    """The outcomes of one call of a bulk handler. Each outcome names its message, so their order does not matter.

    A message is named by its body, as the handler got it, or by its `Delivery`. A body also stands for the other
    messages with an equal body, unless they are named themselves. Messages that are not named are acked.

    Example::

        @worker.bulk_handler("mails", size=100, retries=3, dead_letter_queue="dead")
        def send(addresses: list[str]) -> BulkResult[None]:
            result = BulkResult[None]()
            for address in sorted(addresses):
                if "@" not in address:
                    result.fail(address, ValueError("not an address"))
            return result
    """

    def __init__(self) -> None:
        self._failures: list[tuple[object, BaseException]] = []
        self._results: list[tuple[object, R]] = []
        created.get([]).append(self)

    def fail(self, message: object, error: BaseException) -> None:
        """Fail one message, as if its job had raised `error`. This overrides `succeed`.

        Args:
            message: The body or the `Delivery`.
            error: Any exception, including `Rejected` and `PauseQueue`.

        Raises:
            TypeError: `error` is not an exception.
        """
        if not isinstance(error, BaseException):
            raise TypeError(f"error must be an exception, as in ValueError('why'), not {error!r}")
        self._failures.append((message, error))

    def succeed(self, message: object, result: R) -> None:
        """Give one message its result.

        Args:
            message: The body or the `Delivery`.
            result: The job's result.
        """
        self._results.append((message, result))

    def __repr__(self) -> str:
        return f"<BulkResult failures={self._failures!r} results={self._results!r}>"
