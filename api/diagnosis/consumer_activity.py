"""Collects from all nodes when consumers last requested messages from a queue, and merges the results."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.api.trackers.consumer_records import ActivePeriod, ConsumerTracker, usual_wait

#: A node that has been unreachable for this long cannot have served a worker recently. So workers can be judged as
#: alive or not without that node's records.
LONG_SILENCE_SECONDS: Final = 300.0
#: Number of queues in one request to the other nodes.
QUEUES_PER_REQUEST: Final = 250


class ConsumerActivity(NamedTuple):
    """The lease requests that consumers made for one queue, merged from all nodes. Times are wall times."""

    last_request_ms: int | None
    #: Start of the period that the nodes have records for. Earlier requests are unknown.
    known_since_ms: int
    #: The longest time that messages have so far waited for absent consumers to come back. For a worker that runs once
    #: an hour, this is an hour.
    usual_wait_ms: int
    #: True if all nodes responded.
    complete: bool
    #: Worker -> time of its last request. None if a node that may have served recent requests did not respond.
    workers: Mapping[str, int] | None


#: Placeholder for queues whose rules do not need consumer activity.
UNKNOWN_ACTIVITY: Final = ConsumerActivity(None, 0, 0, complete=False, workers=None)


class NodeActivity(msgspec.Struct, array_like=True):
    """One node's record of the consumers of some queues. Times are wall times in seconds."""

    since: float
    #: Queue key -> the periods in which consumers requested messages.
    visits: dict[str, list[ActivePeriod]]
    #: Queue key -> worker -> time of the worker's last request.
    workers: dict[str, dict[str, float]]


def local_activity(consumers: ConsumerTracker, queues: Iterable[str]) -> NodeActivity:
    keys = [key for key in queues if consumers.active_periods(key)]
    visits = {key: consumers.active_periods(key) for key in keys}
    return NodeActivity(consumers.since, visits, {key: consumers.last_request_times(key) for key in keys})


async def query_consumer_activity(
    node: Node, consumers: ConsumerTracker, keys: Sequence[str]
) -> dict[str, ConsumerActivity]:
    """Return the consumer activity of these queues, merged from all nodes. `consumers` is this node's own record."""
    view = node.replica.stale()
    names = {key: view.names(key) for key in keys}
    wanted = sorted({name for queue_keys in names.values() for name in queue_keys})
    responses = await query_peers(node, "asked", msgspec.msgpack.encode(wanted))
    per_node = [local_activity(consumers, wanted)]
    per_node += [msgspec.msgpack.decode(data, type=NodeActivity) for data in responses.payloads]
    long_silent = {
        peer.id for peer in node.replica.status().peers if (peer.silent_seconds or 0) >= LONG_SILENCE_SECONDS
    }
    complete = not responses.silent
    has_recent_requests = long_silent.issuperset(responses.silent)
    known = {name for activity in per_node for name in activity.visits}
    unknown = _merge(
        per_node, (), complete, has_recent_requests
    )  # one shared result for all queues that no consumer has requested messages from
    return {
        key: unknown if known.isdisjoint(names[key]) else _merge(per_node, names[key], complete, has_recent_requests)
        for key in keys
    }


def _merge(
    per_node: Sequence[NodeActivity], keys: Sequence[str], complete: bool, has_recent_requests: bool
) -> ConsumerActivity:
    """Merge the nodes' records of the lease requests for one queue.

    keys: the key of the queue and, for a partition, also the key of its partitioned queue. `complete` is true if all
    nodes responded. `has_recent_requests` is true if every node that may have served requests in the last minutes
    responded.
    """
    visits = [visit for activity in per_node for key in keys for visit in activity.visits.get(key, ())]
    workers: dict[str, int] = {}
    for activity in per_node:
        for key in keys:
            for worker, request_time in activity.workers.get(key, {}).items():
                workers[worker] = max(workers.get(worker, 0), _to_ms(request_time))
    last = max((visit.ended for visit in visits), default=None)
    since = max(activity.since for activity in per_node)
    usual_ms = _to_ms(usual_wait(visits, since))
    return ConsumerActivity(
        None if last is None else _to_ms(last),
        _to_ms(since),
        usual_ms,
        complete,
        workers if has_recent_requests else None,
    )


def _to_ms(seconds: float) -> int:
    return round(seconds * 1000)
