"""`BulkCall`: one call of a bulk handler, which maps the returned value to an outcome for each message.

A message is acked only if its entry shows finished work, and certainly belongs to this message.
"""

import asyncio
import concurrent.futures
import operator
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Hashable, Iterator, MappingView, Sequence
from functools import cached_property
from itertools import starmap, zip_longest
from types import CoroutineType
from typing import Any

import msgspec

from raftq.client.errors import Rejected
from raftq.client.log import Log
from raftq.client.pauses import contains_pause
from raftq.client.values.one_time_values import dump_uses_up, trial_dump
from raftq.client.values.reused_results import results_to_send
from raftq.client.values.writing import encode_hook
from raftq.worker.bulk.named_failures import NamedFailures
from raftq.worker.bulk.result import BulkResult, entries_of
from raftq.worker.delivery import CompletedAwaitable
from raftq.worker.failures.decision import Unfinished
from raftq.worker.failures.retry_later import raise_if_returned
from raftq.worker.threads.thread_pool import LAZY, Outcome, has_type

_FUTURES = asyncio.Future, concurrent.futures.Future
_CONTAINERS = dict, list, tuple, set, frozenset, deque, MappingView
_RULE = "return None, or a BulkResult that names each failed message"

#: The old indexes of some items, and their new indexes in an unknown order.
_Move = tuple[list[int], list[int]]

_log = Log("raftq.worker")


class BulkCall:
    """arguments: the list of bodies, and optionally the list of deliveries.
    wants_result: for each message, whether its result is stored or passed on.
    unconverted: the `content_of` each body as it has arrived.
    """

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        arguments: list[list[Any]],
        wants_result: Sequence[bool],
        unconverted: Sequence[Hashable] = (),
    ) -> None:
        self._name = name
        self._function = function
        self._wants_result = wants_result
        self.arguments = arguments
        self._originals = [list(items) for items in arguments]
        self._contents = list(starmap(content_of, zip_longest(arguments[0], unconverted))) if arguments else []
        self._failures = NamedFailures(self._closeness, wants_results=any(wants_result))

    def close(self) -> None:
        """Must be called when the function has returned or raised."""
        self._failures.close()

    def run(self) -> Any:
        """Call the function in the current thread."""
        return self._function(*self.arguments)

    @property
    def has_named_failures(self) -> bool:
        return bool(self._failures.certain or self._failures.possible)

    def has_awaitables(self, value: Any) -> bool:
        """Return whether the returned value must go through `await_entries`."""
        return self._has_entries(value) and any(map(_is_awaitable, value))

    def outcomes(self, value: Any) -> list[Outcome]:
        """Return the outcome of each message, given the returned value. Raises as `raise_if_returned` does."""
        raise_if_returned(value)
        outcomes = self._outcomes_of(value)
        for item, error in self._failures.possible:
            indexes = self._by_identity.get(id(item)) or self._by_content.get(content_of(item), [])
            if all(outcomes[index].error is not error for index in indexes):
                for index in range(len(outcomes)) if contains_pause(error) else indexes:
                    if outcomes[index].error is None:
                        outcomes[index] = Outcome(error=Unfinished())
        return outcomes

    @cached_property
    def _by_identity(self) -> dict[int, list[int]]:
        """The `id` of a body, a delivery or a `delivery.body` -> the indexes of its messages."""
        indexes: dict[int, list[int]] = {}
        for items in self._originals:
            for index, item in enumerate(items):
                indexes.setdefault(id(item), []).append(index)
        unconverted: dict[int, list[int]] = {}
        for deliveries in self._originals[1:]:
            for index, delivery in enumerate(deliveries):
                unconverted.setdefault(id(delivery.body), []).append(index)
        return unconverted | indexes

    @cached_property
    def _by_content(self) -> dict[Hashable, list[int]]:
        indexes: dict[Hashable, list[int]] = {}
        for index, content in enumerate(self._contents):
            indexes.setdefault(content, []).append(index)
        return indexes

    def _closeness(self, item: object) -> int:
        return 2 if id(item) in self._by_identity else int(content_of(item) in self._by_content)

    def _outcomes_of(self, value: Any) -> list[Outcome]:
        """A value without an entry for each message rejects the messages, since a retry would repeat finished work."""
        count = len(self._wants_result)
        if has_type(value, BulkResult):
            return self._match_named(value)
        if self._failures.certain:
            reason = (
                f"{self._name} named failures in a BulkResult, but did not return it: return one for the whole list"
            )
            return [Outcome(error=Rejected(reason))] * count
        if value is None:
            return [Outcome()] * count
        if has_type(value, dict) and value.get("batchItemFailures"):
            return [self._rejection("batchItemFailures, which only AWS Lambda reads")] * count
        if self._has_entries(value):
            return self._match(value)
        if has_type(value, list):
            return [self._rejection(f"{len(value)} entries for {count} messages")] * count
        for item in _items_in(value, depth=2):
            if has_type(item, BaseException) or _may_have_failed(item):  # an ack could lose a failed message
                return [self._rejection(f"{type(item).__name__}, but not as the entry of a message")] * count
        missing = self._rejection(f"{type(value).__name__}, but results are needed")
        return [missing if is_wanted else Outcome() for is_wanted in self._wants_result]

    def _has_entries(self, value: Any) -> bool:
        return has_type(value, list, tuple) and len(value) == len(self._wants_result)

    def _match_named(self, result: BulkResult[Any]) -> list[Outcome]:
        """A handler that has removed duplicates, or has copied a body, names a message by an equal body.

        Bodies are compared as the handler got them. It may have changed them since, so that they look alike.
        """
        bodies = self._originals[0]
        indexes = self._by_identity
        by_content = self._by_content
        results, failures = entries_of(result)
        named = [*results_to_send(results), *failures, *self._failures.certain]
        has_pause = any(has_type(entry, BaseException) and contains_pause(entry) for _, entry in named)
        unnamed = Outcome()
        named_indexes = {index for item, _ in named for index in indexes.get(id(item), ())}
        outcomes = [unnamed] * len(bodies)
        for item, entry in named:
            same = indexes.get(id(item), [])
            equal = []
            if not same:
                equal = by_content.get(content_of(item)) or [at for at, body in enumerate(bodies) if body == item]
            elif bodies[same[0]] is item:  # a `Delivery` names only its own message
                equal = [index for index in by_content[self._contents[same[0]]] if index not in named_indexes]
            if not same and not equal:
                reason = (
                    f"{self._name} named a {type(item).__name__} in its BulkResult that is not in its list, so the "
                    "message is unknown: pass a body or a Delivery as the handler got it"
                )
                return [Outcome(error=Rejected(reason))] * len(bodies)
            matches = [*same, *equal]
            if has_pause and not has_type(entry, BaseException):  # the handler may have stopped before an equal body
                matches = [index for index in same or equal if outcomes[index] is unnamed][:1] or matches[:1]
            for index in matches:
                if outcomes[index].error is None:
                    outcomes[index] = self._outcome_of(entry, self._wants_result[index])
        return [Outcome(error=Unfinished()) if has_pause and each is unnamed else each for each in outcomes]

    def _match(self, entries: Sequence[Any]) -> list[Outcome]:
        """After `rows.sort()`, the entries may be in the old order or in the new one. So a message is rejected unless
        both orders give it the same outcome.
        """
        # Futures within entries, as in the two sets from `asyncio.wait`, may belong to any message.
        for item in (item for entry in entries if entry is not None for item in _children(entry)):
            if _may_have_failed(item):
                return [self._rejection("unfinished or failed work within an entry")] * len(entries)
            if has_type(item, BaseException):
                _log.warning_once(
                    f"{self._name} returned an exception within an entry, which counts as a result: to fail the "
                    "message, return a BulkResult, and pass the exception to its `fail`"
                )
        outcomes = list(map(self._outcome_of, entries, self._wants_result, strict=False))
        for original, current in zip(self._originals, self.arguments, strict=True):
            for index in self._ambiguous(entries, self._moves(original, current)):
                reason = (
                    f"{self._name} has reordered its list, so its entry for this message is unknown: work on a "
                    "sorted copy, or return a BulkResult"
                )
                outcomes[index] = Outcome(error=Rejected(reason))
        return outcomes

    def _moves(self, original: Sequence[Any], current: Sequence[Any]) -> list[_Move]:
        """Return where the items went, if the list is visibly reordered. Warn of changes that could hide this.

        A subclass of `list` could see each `sort`, but libraries such as PyYAML refuse subclasses.
        """
        if len(current) < len(original):  # `pop(0)` is right, and cannot be told from `pop()`
            _log.warning_once(
                f"{self._name} has removed items from its list. Unless its entries are in the original order, "
                "which `pop()` reverses, the wrong messages are acked: iterate over the list instead"
            )
        if len(current) != len(original) or all(map(operator.is_, original, current, strict=False)):
            return []
        changed = [index for index, item in enumerate(original) if item is not current[index]]
        old_indexes: defaultdict[int, deque[int]] = defaultdict(deque)
        for old in changed:
            old_indexes[id(original[old])].append(old)
        moves = []
        replacements = []
        for new in changed:
            if found := old_indexes[id(current[new])]:
                moves.append(([found.popleft()], [new]))
            else:
                replacements.append(new)
        if moves:
            return [*moves, ([old for left in old_indexes.values() for old in left], replacements)]
        if len(replacements) > 1:  # right if each item has kept its position
            _log.warning_once(
                f"{self._name} has replaced items of its list. If it also sorts them and returns its entries in "
                "that order, the wrong messages are acked: build a new list, and keep the entries in the original order"
            )
        return []

    def _ambiguous(self, entries: Sequence[Any], moves: list[_Move]) -> Iterator[int]:
        """Yield the index of each message whose outcome depends on the order of the entries."""

        def key(index: int, wants_result: bool) -> tuple[int, type]:
            outcome = self._outcome_of(entries[index], wants_result)
            return id(outcome.value), type(outcome.error)

        for old_indexes, new_indexes in moves:
            possible = {wanted: {key(new, wanted) for new in new_indexes} for wanted in (False, True)}
            for old in old_indexes:
                if possible[self._wants_result[old]] != {key(old, self._wants_result[old])}:
                    yield old

    def _outcome_of(self, entry: Any, wants_result: bool) -> Outcome:
        if entry is None:
            return Outcome()
        if has_type(entry, *_FUTURES) and entry.done() and not entry.cancelled():
            entry = entry.result() if entry.exception() is None else entry.exception()
        if has_type(entry, BaseException):
            return Outcome(error=entry)
        if has_type(entry, type) and issubclass(entry, BaseException):
            return Outcome(error=Rejected(f"the handler returned the class {entry.__name__}: return an instance"))
        if has_type(entry, BulkResult):
            return self._rejection("a BulkResult for each message instead of one for the whole list")
        if _may_have_failed(entry):
            if has_type(entry, CoroutineType):
                entry.close()
            kind = type(entry).__name__
            return Outcome(error=TypeError(f"{self._name} returned a {kind}, whose work was not done: finish it there"))
        return Outcome(entry if wants_result else None)

    def _rejection(self, returned: str) -> Outcome:
        return Outcome(error=Rejected(f"{self._name} returned {returned}: {_RULE}"))


async def await_entries(entries: Sequence[Any]) -> list[Any]:
    """Await the coroutines, tasks and futures among the entries concurrently, and replace each with its result or
    exception.
    """
    pending = {
        index: asyncio.wrap_future(entry) if has_type(entry, concurrent.futures.Future) else entry
        for index, entry in enumerate(entries)
        if _is_awaitable(entry)
    }
    futures = [each if has_type(each, CoroutineType) else asyncio.ensure_future(each) for each in pending.values()]
    results = dict(zip(pending, await asyncio.gather(*futures, return_exceptions=True), strict=True))
    return [results.get(index, entry) for index, entry in enumerate(entries)]


def wait_for_futures(value: Any) -> None:
    """Wait for the futures in a returned list, in a process that has no event loop."""
    if has_type(value, list, tuple):
        futures = [entry for entry in value if has_type(entry, concurrent.futures.Future)]
        concurrent.futures.wait([future for future in futures if not future.done()])


def _encode_other(value: Any) -> Any:
    """A model that must not be dumped stands for its fields. An iterator or a stream among them raises TypeError."""
    with trial_dump(value) as may_dump:
        return encode_hook(value) if may_dump else [vars(value), value.__pydantic_extra__]


_encode = msgspec.msgpack.Encoder(enc_hook=_encode_other, order="deterministic").encode


def content_of(body: Any, unconverted: Hashable = None) -> Hashable:
    """Return a value that is equal for bodies of the same type and content, and that later changes do not affect.

    unconverted: the content of the body as it has arrived. It stands for a body whose fields can be read only once.
    """
    kind: type = type(body)
    if kind in (str, bytes, int):
        return kind, body
    try:
        return kind, _encode(body)
    except Exception:  # the program's own type
        if unconverted is not None and dump_uses_up(body):
            return kind, unconverted
        return id(body), None


def _is_awaitable(entry: Any) -> bool:
    return entry is not None and has_type(entry, Awaitable, *_FUTURES) and not has_type(entry, CompletedAwaitable)


def _may_have_failed(item: Any) -> bool:
    """Return whether the item stands for work that has not succeeded yet."""
    if has_type(item, *_FUTURES):
        return not item.done() or item.cancelled() or item.exception() is not None
    return has_type(item, CoroutineType, BulkResult, *LAZY)


def _items_in(value: Any, depth: int) -> Iterator[Any]:
    yield value
    if depth:
        for item in _children(value):
            yield from _items_in(item, depth - 1)


def _children(value: Any) -> list[Any]:
    if not has_type(value, *_CONTAINERS):
        return []
    return [*value, *value.values()] if has_type(value, dict) else list(value)
