"""Sends an ack and a lease in one request."""

from collections.abc import Awaitable, Callable

import msgspec

from raftq.client.connection.api_request import AttemptFailure
from raftq.client.errors import OutcomeUnknown, RaftqError, Refused, Unavailable
from raftq.client.models import Leased, Settled


class AckWithLease:
    """One call that acks messages and leases others.

    on_acked: called once with the ack's results, as soon as a node has confirmed them. The lease may still be retried.
    """

    def __init__(self, on_acked: Callable[[list[Settled]], None] | None) -> None:
        self._on_acked = on_acked
        self.results: list[Settled] = []
        #: A node has failed or redirected the request without reporting on the ack, which may have committed.
        self._is_ack_in_doubt = False

    async def send(self, request: Awaitable[Leased]) -> Leased:
        """An error gets the confirmed results as `acked`."""
        try:
            leased = await request
        except RaftqError as error:
            refusal = error.__cause__ if isinstance(error, OutcomeUnknown) else error
            if isinstance(refusal, Refused):
                self._confirm(msgspec.convert(refusal.fields.get("acked", []), list[Settled]))
            error.acked = self.results
            if self._is_ack_in_doubt and not self.results and isinstance(error, Unavailable):
                unknown = OutcomeUnknown(f"it may have happened or not: {error}")
                unknown.acked = self.results
                raise unknown from error
            raise
        self._confirm(leased.acked)
        return leased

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
