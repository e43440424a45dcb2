"""The external ids of the simulated cluster, with the rules of `queues/features/external_ids.py`.

The simulation drops no duplicate. But the name of a message that a node would drop leads to the job that holds its key.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Any, NamedTuple, Protocol

from raftq.client.encoding.kinds import KIND
from raftq.client.settings import QueueSettings
from raftq.requests import EXTERNAL_ID
from raftq.testing.recorded_message import RecordedLease, RecordedMessage
from raftq.testing.simulated_namespaces import Key, SimulatedNamespaces


class _Cluster(Protocol):
    """What this module reads of `SimulatedCluster`."""

    now_seconds: float
    names: SimulatedNamespaces
    leases: dict[Any, RecordedLease]

    def settings_of(self, message: RecordedMessage) -> Mapping[str, Any]: ...
    def job(self, message_id: str) -> Any: ...
    def pending(self, message: RecordedMessage) -> object: ...
    def is_rolled_back(self, job: Any) -> bool: ...


class _Stored(NamedTuple):
    #: The position in the order of enqueues.
    number: int
    message: RecordedMessage
    at_seconds: float


class _Claim(NamedTuple):
    #: The message that has the name, and the one that the name leads to.
    named: _Stored
    job: _Stored


class SimulatedNames:
    def __init__(self, cluster: _Cluster) -> None:
        self._cluster = cluster
        self._count = 0
        #: (queue, dedup id, dedup_until) -> the last message that a node would have stored.
        self._holders: dict[tuple[Key, str, str | None], _Stored] = {}
        #: (queue, external id, kind) -> the successful claims, the oldest first. A rollback undoes a claim.
        self._claims: dict[tuple[Key, object, object], list[_Claim]] = defaultdict(list)

    def on_store(self, message: RecordedMessage) -> None:
        """Call this for each new message, but not for a dead letter."""
        self._count += 1
        queue = self._cluster.names.queue_of(message)
        stored = _Stored(self._count, message, self._cluster.now_seconds)
        job = self._key_holder(queue, stored)
        if EXTERNAL_ID not in message.attributes:
            return

        claims = self._claims[queue, message.attributes[EXTERNAL_ID], message.attributes.get(KIND)]
        earlier = (claim.job for claim in reversed(claims) if not self._is_rolled_back(claim.named))
        if job is stored or self._may_take(job, next(earlier, None)):
            claims.append(_Claim(stored, job))

    def find(self, queue: Key, external_id: str, kind: str, known: Container[str]) -> RecordedMessage | None:
        """Return the message that the name leads to. `known` has the ids of the messages that are still recorded."""
        for named, job in reversed(self._claims.get((queue, external_id, kind), ())):
            if named.message.id in known and not self._is_rolled_back(named):
                return job.message if job.message.id in known else named.message
        return None

    def _key_holder(self, queue: Key, stored: _Stored) -> _Stored:
        """Return the message of which this one is a duplicate, or else the message itself."""
        message = stored.message
        if message.dedup_id is None:
            return stored

        key = queue, message.dedup_id, message.dedup_until
        if key not in self._holders or not self._holds_key(self._holders[key]):
            self._holders[key] = stored
        return self._holders[key]

    def _holds_key(self, holder: _Stored) -> bool:
        if self._is_rolled_back(holder):
            return False
        if holder.message.dedup_until is None:
            defined = self._cluster.settings_of(holder.message).get("dedup_window_seconds")
            window_seconds: float = QueueSettings().dedup_window_seconds if defined is None else defined
            return self._cluster.now_seconds < holder.at_seconds + window_seconds

        job = self._cluster.job(holder.message.id)
        has_started = job in self._cluster.leases and holder.message.dedup_until == "leased"
        return self._is_unfinished(holder) and not has_started and not job.is_cancelled

    def _may_take(self, claimant: _Stored, holder: _Stored | None) -> bool:
        if holder is None:
            return True
        return not self._is_unfinished(holder) and (self._is_unfinished(claimant) or claimant.number > holder.number)

    def _is_unfinished(self, stored: _Stored) -> bool:
        return self._cluster.pending(stored.message) is not None

    def _is_rolled_back(self, stored: _Stored) -> bool:
        return self._cluster.is_rolled_back(self._cluster.job(stored.message.id))
