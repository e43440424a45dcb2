"""The client's methods that settle messages or extend their leases."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Unpack

from raftq.client.connection.request_ids import RequestOptions
from raftq.client.models import Results, Settled
from raftq.client.pauses import PauseLength, pause_length_seconds, warn_of_unpaused_group
from raftq.client.validation import check_list
from raftq.common.url_secrets import hidden_failure_fields


class SettleOperations(ABC):
    """The operations that settle messages or extend their leases. Shared by the client and its WebSocket streams."""

    async def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        results: Sequence[Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Ack messages: their work is done. Returns one result for each receipt.

        Args:
            receipts: The receipts of the leases.
            results: The job results, one JSON value per receipt. Queues with `result_seconds` store them.
        """
        return await self._settle(queue, "ack", receipts, {"results": results}, **request)

    async def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue and count a failure.

        Args:
            receipts: The receipts of the leases.
            delay_seconds: Time until the messages are ready again. The default is the queue's `backoff`.
            reason: Why the work failed. It is stored with each message until its next failure.
            traceback: Where the work failed. It is stored with the messages that this nack dead-letters.
        """
        options = {"delay_seconds": delay_seconds, "reason": reason, "traceback": traceback}
        return await self._settle(queue, "nack", receipts, options, **request)

    async def release(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: str | None = None,
        reason: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Return messages to the queue without counting a failure. They become ready after `delay_seconds`.

        Args:
            receipts: The receipts of the leases.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the group with this key.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        pause = None if pause_seconds is None else pause_length_seconds(pause_seconds)
        options = {"delay_seconds": delay_seconds, "pause_seconds": pause, "pause_group": pause_group, "reason": reason}
        return await self._settle(queue, "release", receipts, options, **request)

    async def reject(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        reason: str | None = None,
        traceback: str | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Dead-letter messages at once. They go to the `dead_letter_queue`, or else to `QUEUE.dead`.

        Args:
            receipts: The receipts of the leases.
            reason: Why the messages are rejected. It is stored with the dead letters.
            traceback: Where the work failed. It is stored with the dead letters too.
        """
        return await self._settle(queue, "reject", receipts, {"reason": reason, "traceback": traceback}, **request)

    async def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        *,
        lease_seconds: float | None = None,
        progress: Any = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        """Extend leases, so that they expire `lease_seconds` from now.

        Args:
            receipts: The receipts of the leases.
            progress: A progress report, any JSON value. The `job` method shows it.
        """
        options = {"lease_seconds": lease_seconds, "progress": progress}
        return await self._settle(queue, "extend", receipts, options, **request)

    async def _settle(
        self,
        queue: str,
        verb: str,
        receipts: Sequence[str],
        options: Mapping[str, Any] | None = None,
        **request: Unpack[RequestOptions],
    ) -> list[Settled]:
        check_list("receipts", receipts, "[message.receipt]")
        fields = {name: value for name, value in (options or {}).items() if value is not None}
        if verb != "ack":
            fields |= hidden_failure_fields(fields)
        response = await self._send(queue, verb, {"receipts": receipts, **fields}, request)
        if response.group_not_paused is not None:
            warn_of_unpaused_group(queue, response.group_not_paused)
        return response.results

    @abstractmethod
    async def _send(self, queue: str, verb: str, fields: dict[str, Any], request: RequestOptions) -> Results: ...
