"""`BulkResult`: what a bulk handler returns to give single messages a failure or a result."""

from typing import TYPE_CHECKING, Any

from raftq.worker.bulk import named_failures

if TYPE_CHECKING:
    from raftq.client.values.reused_results import NamedResult


class BulkResult[R]:
    """The outcomes of one call of a bulk handler. Each outcome names its message, so their order does not matter.

    A message is named by its body, as the handler got it, or by its `Delivery`. A body also stands for the other
    messages with an equal body, unless they are named themselves. Messages that are not named are acked. If the result
    contains a `PauseQueue`, they are released instead, so name each finished message with `succeed`.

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
        self._results: list[NamedResult] = []
        self._are_results_wanted = named_failures.on_new_result(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        """A result from a process pool brings failures that the call has not seen."""
        vars(self).update(state)
        for message, error in self._failures:
            named_failures.on_failure(self, message, error)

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
        named_failures.on_failure(self, message, error)

    def succeed(self, message: object, result: R) -> None:
        """Mark one message as finished, and give it its result.

        The result is sent as it is after the handler's call, so you may fill in an id later. But if the result or a
        part of it was given repeatedly with differing values, each message gets the value at its own `succeed`, and a
        change after the last `succeed` logs a warning.

        Views of NumPy with the same address and strides are the same part. If one row of a buffer is reused, all its
        rows count as reused. A row of SQLAlchemy is never copied.

        Args:
            message: The body or the `Delivery`.
            result: The job's result, or None. You may reuse one object or buffer for several messages: each gets
                the value that it had at its call.
        """
        from raftq.client.values import reused_results  # only bulk handlers need it

        if self._are_results_wanted:
            previous = self._results[-1] if self._results else None
            self._results.append(reused_results.with_snapshot(message, result, previous))
        else:
            self._results.append(reused_results.NamedResult(message, result))

    def __repr__(self) -> str:
        results = [(named.message, named.result) for named in self._results]
        return f"<BulkResult failures={self._failures!r} results={results!r}>"


def entries_of(result: BulkResult[Any]) -> tuple[list[NamedResult], list[tuple[object, BaseException]]]:
    """Return what was passed to `succeed`, and to `fail`."""
    return result._results, result._failures  # noqa: SLF001 - a class of this file
