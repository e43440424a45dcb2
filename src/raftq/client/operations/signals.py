"""The client's methods for signals, which wake the messages that wait for them."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, cast

import msgspec

from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.request_ids import FRESH, request_fields
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.models import StoredSignal
from raftq.client.operations.base import BaseOperations, Consistency, queue_path
from raftq.client.validation import check_seconds
from raftq.requests import SIGNAL_BYTES_MAX

SignalOutcome = Literal["delivered", "stored", "duplicate"]


def signal_fields(
    coding: PayloadCodec, name: str, value: Any, *, keep_seconds: float | None = None, request_id: str | None = None
) -> dict[str, Any]:
    """Return the body of a signal's request. Raises TypeError or ValueError."""
    if value is None:
        raise ValueError("None stands for a timeout: give the signal another value")
    check_seconds(keep_seconds=keep_seconds)

    fields: dict[str, Any] = {"name": name, "value": msgspec.Raw(coding.encode_signal(value, SIGNAL_BYTES_MAX))}
    if keep_seconds is not None:
        fields["keep_seconds"] = keep_seconds
    return fields | request_fields(FRESH if request_id is None else request_id)


class SignalOperations(BaseOperations):
    async def signal(
        self,
        queue: str,
        name: str,
        value: Any = True,
        *,
        keep_seconds: float | None = None,
        request_id: str | None = None,
    ) -> SignalOutcome:
        """Wake the queue's messages whose `wait_for` is `name`, and give them `value` as `delivery.signal`.

        Return "delivered" if a message was waiting, and "stored" if none was. Return "duplicate" if an earlier signal
        has this name: the first signal wins.

        Args:
            queue: The queue of the messages. A missing queue is created.
            name: The name for which they wait.
            value: Any JSON value except None, up to 4 KiB.
            keep_seconds: How long the queue stores the signal for later messages. The default is 7 days.
            request_id: A repetition with the same id returns the first result.
        """
        fields = signal_fields(self._coding, name, value, keep_seconds=keep_seconds, request_id=request_id)
        response = await self._post(queue_path(queue, "/signals"), fields, dict[str, Any])
        return cast("SignalOutcome", response["outcome"])

    async def signals(
        self, queue: str, *, prefix: str = "", consistency: Consistency = "linearizable"
    ) -> list[StoredSignal]:
        """Return the stored signals of a `queue` whose names begin with `prefix`, sorted by name."""
        return await self._list(queue_path(queue, "/signals"), "signals", StoredSignal, consistency, prefix=prefix)

    async def delete_signal(self, queue: str, name: str) -> bool:
        """Delete the stored signal with this `name` from a `queue`. Return whether it existed."""
        response = await self._post(queue_path(queue, "/signals/delete"), {"name": name}, dict[str, Any])
        return bool(response["existed"])

    async def copy_signals(
        self,
        queue: str,
        signals: Sequence[Mapping[str, Any]],
        *,
        shared_until_ms: int = 0,
        partial: bool = False,
        source: str | None = None,
    ) -> dict[str, int]:
        """Store signals from a backup, as `raftq restore --queue` does.

        Returns the counts of `POST /v1/queues/{queue}/signals/copies`. Only the first `taken` signals were handled.

        Args:
            queue: The queue, which must exist.
            signals: Up to 100 stored signals, with the fields of that route.
            shared_until_ms: Waiting messages that were enqueued before this time get the signals.
            partial: Leave out the signals that are refused, instead of raising.
            source: The queue that stored the signals. Messages that were moved or restored from it get them too.

        Raises:
            Refused: A later message waits for one of the signals, or the namespace cannot store them.
        """
        body = {"signals": list(signals), "shared_until_ms": shared_until_ms, "partial": partial, "source": source}
        request = ApiRequest("POST", queue_path(queue, "/signals/copies"), idempotent=True)
        return await self._exchange(request, dict[str, Any], body)
