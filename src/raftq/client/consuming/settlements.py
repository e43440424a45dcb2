"""Coalesces the acks, nacks, releases, rejects and lease extensions of many deliveries into bulk requests.

Calls with the same queue, verb and options share a request (`client/connection/request_coalescing.py`), and each caller
gets the status of its own receipt. A lease request can take over the acks that are still waiting (`CarriedAcks`).
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Literal

import msgspec

from raftq.client.connection.nodes.cluster_identity import ClusterIdentity, ClusterLeft, only_in
from raftq.client.connection.request_coalescing import Coalescer, Coalescers, PendingCall, fail_calls
from raftq.client.errors import NotApplied, OutcomeUnknown, Refused
from raftq.client.models import Settled
from raftq.requests import REQUEST_PROGRESS_BYTES_MAX

RECEIPTS_MAX = 1000
#: Maximum total size of the job results in one ack request.
RESULTS_BYTES_MAX = 4 * 1024 * 1024
_NO_RESULT = msgspec.msgpack.encode(None)
_IN_DOUBT = "it may have happened or not: its first request was cancelled"
#: How long nodes remember the request id of a lease, ack, nack, release, reject or extend, to deduplicate retries.
REQUEST_SECONDS = 120.0
#: Pause before a settlement that no node has accepted is sent again.
REPEAT_PAUSE_SECONDS = 0.5

Verb = Literal["ack", "nack", "release", "reject", "extend"]
#: Sends one bulk request. Arguments: queue, verb, receipts, options, and the keyword argument `request_seconds`.
Settle = Callable[..., Awaitable[list[Settled]]]


class Action(msgspec.Struct, frozen=True):
    """How to settle a message or extend its lease. Calls with an equal action can share a request."""

    queue: str
    verb: Verb
    #: Request fields other than receipts and results, such as the `delay_seconds` of a nack. `progress` is encoded as
    #: msgpack.
    options: tuple[tuple[str, Any], ...] = ()
    #: How long the first call waits for further calls to share its request.
    linger_seconds: float = 0.0
    #: The cluster that has issued the receipts. Another cluster may issue the same ones for other messages.
    cluster: ClusterIdentity | None = None


def split_result(options: Mapping[str, Any]) -> tuple[tuple[tuple[str, Any], ...], bytes]:
    """Return the `options` of a settlement's `Action`, and its result, which is empty if there is none."""
    fields = dict(options)
    result = fields.pop("result", b"")
    return tuple(fields.items()), result


class _Call(PendingCall):
    receipt: str
    #: For an ack: the job's result as msgpack, or empty if there is none.
    result: bytes = b""
    #: For an ack: a lease request that was cancelled may have applied it.
    is_in_doubt: bool = False


_result_of = attrgetter("result")


class CarriedAcks:
    """Acks that a lease request has taken over. Its sender must call `confirm`, `fail` or `send_alone`. Only the first
    such call has an effect.
    """

    def __init__(self, calls: list[_Call], send_alone: Callable[[list[_Call]], None]) -> None:
        self.receipts = [call.receipt for call in calls]
        self._calls = calls
        self._send_alone = send_alone

    def confirm(self, results: list[Settled]) -> None:
        for call, result in zip(self._take(), results, strict=False):
            if not call.future.done():
                call.future.set_result(result.status)

    def fail(self, error: Exception) -> None:
        fail_calls(self._take(), error)

    def send_alone(self, *, is_in_doubt: bool) -> None:
        """Send the acks in a request of their own. A repeated ack is harmless."""
        if calls := self._take():
            for call in calls:
                call.is_in_doubt |= is_in_doubt
            self._send_alone(calls)

    def _take(self) -> list[_Call]:
        calls = self._calls
        self._calls = []
        return calls


class Settlements:
    def __init__(self, settle: Settle) -> None:
        self._coalescers: Coalescers[Action, _Call] = Coalescers(lambda action: _ActionCoalescer(settle, action))

    def settle(self, action: Action, receipt: str, result: bytes = b"") -> asyncio.Future[str]:
        """Add a receipt to the next request for this action.

        Return a future of `done`, `gone` or, for an extension, `cancelled`. The future may raise RaftqError. The
        request is sent even if nobody awaits the future.
        """
        coalescer = self._coalescers[action]
        future: asyncio.Future[str] = coalescer.loop.create_future()
        coalescer.waiting.append(_Call(future, receipt, result))
        return future

    def take_acks(self, queue: str, cluster: ClusterIdentity | None = None) -> CarriedAcks | None:
        """Remove the waiting acks of the queue, for a lease request. It carries only plain acks."""
        for action, coalescer in self._coalescers.items():
            calls = coalescer.waiting
            is_for_queue = action.queue == queue and action.cluster is cluster
            if action.verb == "ack" and is_for_queue and 0 < len(calls) <= RECEIPTS_MAX:
                is_plain = "results_dropped" not in dict(action.options)
                if not is_plain or any(call.result or call.is_in_doubt for call in calls):
                    continue
                acks = CarriedAcks(list(calls), partial(self._add_calls, Action(queue, "ack", cluster=cluster)))
                calls.clear()
                return acks
        return None

    def _add_calls(self, action: Action, calls: list[_Call]) -> None:
        self._coalescers[action].waiting.extend(calls)

    async def close(self, timeout_seconds: float) -> None:
        """Wait until all pending calls have completed, and cancel those that are left after the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await self._coalescers.flush()
        self._coalescers.cancel()


def _receipts_max(action: Action) -> int:
    if action.verb != "extend" or (progress := dict(action.options).get("progress")) is None:
        return RECEIPTS_MAX
    json_bytes = len(msgspec.json.encode(msgspec.msgpack.decode(progress)))
    return min(RECEIPTS_MAX, REQUEST_PROGRESS_BYTES_MAX // json_bytes)


class _ActionCoalescer(Coalescer[_Call]):
    def __init__(self, settle: Settle, action: Action) -> None:
        super().__init__(_receipts_max(action), action.linger_seconds)
        self._settle = settle
        self._action = action

    def next_calls(self) -> list[_Call]:
        """Take the calls for the next request, limited so that their results stay within RESULTS_BYTES_MAX."""
        taken = super().next_calls()
        if not any(map(_result_of, taken)):
            return taken

        size = 0
        for index, call in enumerate(taken):
            size += len(call.result)
            if size > RESULTS_BYTES_MAX and index:
                self.waiting.extendleft(reversed(taken[index:]))
                return taken[:index]
        return taken

    async def _request(self, receipts: list[str], options: dict[str, Any]) -> list[Settled]:
        action = self._action
        try:
            with only_in(action.cluster):
                return await self._settle(action.queue, action.verb, receipts, options, request_seconds=REQUEST_SECONDS)
        except ClusterLeft:
            return [Settled(receipt=receipt, status="gone") for receipt in receipts]

    async def send(self, calls: list[_Call]) -> None:
        receipts = [call.receipt for call in calls]
        options = dict(self._action.options)
        if "progress" in options:
            options["progress"] = msgspec.Raw(options["progress"])
        if any(map(_result_of, calls)):
            options["results"] = [msgspec.Raw(call.result or _NO_RESULT) for call in calls]
        try:
            results = await self._request(receipts, options)
            for call, result in zip(calls, results, strict=True):
                if call.is_in_doubt and result.status != "done":
                    fail_calls([call], OutcomeUnknown(f"{_IN_DOUBT}, then the lease was gone"))
            self.set_results(calls, ["cancelled" if result.cancelled else result.status for result in results])
        except Exception as error:
            # A node refuses a request with receipts from before and after a purge or a deletion of the queue.
            by_lease: dict[str, list[_Call]] = {}
            if isinstance(error, Refused) and error.fields.get("field") == "receipts":
                for call in calls:
                    by_lease.setdefault(call.receipt.rpartition(".")[0], []).append(call)
            if len(by_lease) > 1:
                await asyncio.gather(*map(self.send, by_lease.values()))
            elif len(calls) > 1 and isinstance(error, Refused) and error.status == 413:
                # A node limits the bytes that one request dead-letters, and a proxy may limit the request itself.
                await asyncio.gather(self.send(calls[: len(calls) // 2]), self.send(calls[len(calls) // 2 :]))
            else:
                if isinstance(error, NotApplied):
                    fail_calls((call for call in calls if call.is_in_doubt), OutcomeUnknown(f"{_IN_DOUBT}: {error}"))
                fail_calls(calls, error)
