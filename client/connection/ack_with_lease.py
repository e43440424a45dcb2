"""Sends an ack and a lease in one request, or in two if a node of release 0.7.0 or older refuses the field `ack`."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable

import msgspec

from raftq.client.connection.api_request import AttemptFailure
from raftq.client.errors import NotApplied, OutcomeUnknown, RaftqError, Refused, Unavailable, unknown_field
from raftq.client.models import Leased, Settled

#: After a node has refused the field, the client tries it again after this long, since the cluster may be upgraded.
RETRY_FIELD_SECONDS = 60.0


class AckFieldSupport:
    """Remembers whether the cluster has refused the field `ack` of a lease request."""

    _refused_at = -math.inf

    @property
    def is_likely(self) -> bool:
        return time.monotonic() - self._refused_at >= RETRY_FIELD_SECONDS

    def record_refusal(self) -> None:
        self._refused_at = time.monotonic()


class AckWithLease:
    """One call that acks messages and leases others.

    on_acked: called once with the ack's results, as soon as a node has confirmed them. The lease may still be retried.
    """

    def __init__(self, support: AckFieldSupport, on_acked: Callable[[list[Settled]], None] | None) -> None:
        self._support = support
        self._on_acked = on_acked
        self.results: list[Settled] = []
        #: A node has failed or redirected the request without reporting on the ack, which may have committed.
        self._is_ack_in_doubt = False
        #: The response to the combined request was lost, before an older node refused its retry.
        self._is_lease_in_doubt = False

    async def send(
        self,
        both: Callable[[], Awaitable[Leased]],
        ack: Callable[[], Awaitable[list[Settled]]],
        lease: Callable[[], Awaitable[Leased]],
    ) -> Leased:
        """Send the combined request, or else its two halves. An error gets the confirmed results as `acked`."""
        try:
            if self._support.is_likely:
                leased = await self._send_combined(both)
                if leased is not None:
                    return leased
            if not self.results:
                await self._send_ack_alone(ack)
            return await lease()
        except RaftqError as error:
            error.acked = self.results
            may_have_acked = self._is_ack_in_doubt and not self.results and isinstance(error, Unavailable)
            is_in_doubt = self._is_lease_in_doubt or may_have_acked
            if isinstance(error, NotApplied) and is_in_doubt:
                unknown = OutcomeUnknown(f"it may have happened or not: {error}")
                unknown.acked = self.results
                raise unknown from error
            raise

    async def _send_combined(self, both: Callable[[], Awaitable[Leased]]) -> Leased | None:
        """Return None if a node has refused the field `ack`."""
        try:
            leased = await both()
        except (Refused, OutcomeUnknown) as error:
            follows_lost_response = not isinstance(error, Refused)
            refusal = error.__cause__ if follows_lost_response else error
            if not isinstance(refusal, Refused):
                raise
            self._confirm(msgspec.convert(refusal.fields.get("acked", []), list[Settled]))
            if unknown_field(refusal) != "ack":
                raise
            self._support.record_refusal()
            self._is_lease_in_doubt = follows_lost_response
            return None
        self._confirm(leased.acked)
        return leased

    async def _send_ack_alone(self, ack: Callable[[], Awaitable[list[Settled]]]) -> None:
        results = await ack()
        are_all_done = all(result.status == "done" for result in results)
        if self._is_lease_in_doubt and not are_all_done:
            raise OutcomeUnknown("it may have happened or not: an answer was lost, then the lease was gone")
        self._confirm(results)

    def on_failure(self, failure: AttemptFailure) -> None:
        """Called after each attempt of the combined request that may be retried."""
        self._confirm(msgspec.convert(failure.acked, list[Settled]))
        is_redirect = failure.leader is not None
        if failure.from_node or is_redirect:
            self._is_ack_in_doubt = True

    def _confirm(self, results: list[Settled]) -> None:
        if results and not self.results:
            self.results = results
            if self._on_acked is not None:
                self._on_acked(results)
