"""Tells type checkers which bodies the methods of a bulk handler accept, and which results they return.

At run time, these are the methods of `HandlerFunction`, which documents them.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, Unpack, overload

from raftq.client.models import EnqueuedMessage, NextMessage
from raftq.client.operations.signals import SignalOutcome
from raftq.client.producing.watch import JobWatch
from raftq.worker.bulk.result import BulkResult
from raftq.worker.handler_function import EnqueueManyOptions, NextOptions, Options

# Declared, because mypy would not infer the covariance.
P = ParamSpec("P")
B = TypeVar("B")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)

if TYPE_CHECKING:
    from raftq.worker.handler_function import AwaitableMessage, AwaitableMessages


class BulkTarget[B](Protocol):
    """The methods that do not depend on whether the function is async."""

    __name__: str

    def message(self, body: B, **options: Unpack[NextOptions]) -> NextMessage: ...
    def with_result(self, **options: Unpack[NextOptions]) -> NextMessage: ...
    def watch(self, message_id: str, /, *, poll_seconds: float = 1.0) -> JobWatch: ...
    async def acancel(self, message_id: str, /) -> bool: ...
    def signal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome: ...
    async def asignal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome: ...
    async def aenqueue(self, body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    async def aenqueue_many(
        self, bodies: Iterable[B | NextMessage], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...


class _Results[R](Protocol):
    async def aresult(self, message_id: str, /, *, wait_seconds: float = 0.0) -> R: ...
    async def aresults(self, message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[R]: ...


class BulkFunction(BulkTarget[B], _Results[R], Protocol[B, P, R_co, R]):
    """A synchronous function with bodies of the type `B`, which returns `R_co`. The result of a message is an `R`."""

    def __call__(self, bodies: list[B], /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def enqueue(self, body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    def enqueue_many(
        self, bodies: Iterable[B | NextMessage], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    def cancel(self, message_id: str, /) -> bool: ...
    def result(self, message_id: str, /, *, wait_seconds: float = 0.0) -> R: ...
    def results(self, message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[R]: ...


class AsyncBulkFunction(BulkTarget[B], _Results[R], Protocol[B, P, R_co, R]):
    async def __call__(self, bodies: list[B], /, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
    def enqueue(self, body: B, **options: Unpack[Options]) -> AwaitableMessage: ...
    def enqueue_many(
        self, bodies: Iterable[B | NextMessage], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    async def cancel(self, message_id: str, /) -> bool: ...
    async def result(self, message_id: str, /, *, wait_seconds: float = 0.0) -> R: ...
    async def results(self, message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[R]: ...


class BulkDecorator(Protocol):
    @overload
    def __call__[B, **P, R](  # type: ignore[overload-overlap] # the first one that fits counts
        self, function: Callable[Concatenate[list[B], P], Coroutine[Any, Any, BulkResult[R]]], /
    ) -> AsyncBulkFunction[B, P, BulkResult[R], R]: ...
    @overload
    def __call__[B, **P, R](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[list[B], P], Coroutine[Any, Any, Sequence[R | BaseException]]], /
    ) -> AsyncBulkFunction[B, P, list[Any], R]: ...
    @overload
    def __call__[B, **P, R](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[list[B], P], Coroutine[Any, Any, R]], /
    ) -> AsyncBulkFunction[B, P, R, Any]: ...
    @overload
    def __call__[B, **P, R](
        self, function: Callable[Concatenate[list[B], P], BulkResult[R]], /
    ) -> BulkFunction[B, P, BulkResult[R], R]: ...
    @overload
    def __call__[B, **P, R](
        self, function: Callable[Concatenate[list[B], P], Sequence[R | BaseException]], /
    ) -> BulkFunction[B, P, list[Any], R]: ...
    @overload
    def __call__[B, **P, R](self, function: Callable[Concatenate[list[B], P], R], /) -> BulkFunction[B, P, R, Any]: ...
