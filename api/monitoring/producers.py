"""Lists the producers that enqueued the most messages in the last hour, merged from all nodes."""

from collections import Counter

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import query_peers
from raftq.api.request.shared_state import SharedState
from raftq.api.trackers.producer_records import Producer

#: Maximum number of producers in one response.
_PRODUCERS_MAX = 1_000


class ProducerInfo(ResponseStruct):
    """A program that enqueues messages into a queue."""

    queue: str
    #: The name in the program's `Raftq-Worker` header. Without that header, its token or address.
    worker: str
    #: Name of the program's token. null if no token is required.
    token: str | None
    #: Number of messages enqueued in the last hour.
    messages: Count


class ProducerList(ResponseStruct):
    """The programs that enqueued in the last hour, busiest first."""

    producers: list[ProducerInfo]
    #: Nodes that did not respond. Messages that were sent through them are not counted.
    silent_nodes: list[str]


def local_producers(shared: SharedState, namespace: str) -> list[tuple[Producer, int]]:
    """Return the producers that enqueued through this node in the last hour, with their message counts."""
    return list(shared.producers.last_hour(namespace, shared.node.replica.wall_ms()))


async def of_all(ctx: RequestContext) -> Response:
    """GET /v1/producers?queue=: List the programs that have enqueued messages. The list covers `queue`, or else all
    queues on which the token has a scope. Messages that were published to a topic do not count."""
    namespace = identifiers.namespace()
    queue = ctx.query.get("queue")
    key = None if queue is None else identifiers.queue_key(queue, "query.queue")
    responses = await query_peers(ctx.node, "producers", msgspec.msgpack.encode(namespace))
    counts = Counter(dict(local_producers(ctx.shared, namespace)))
    for data in responses.payloads:
        for producer, count in msgspec.msgpack.decode(data, type=list[tuple[Producer, int]]):
            counts[producer] += count
    producers: list[ProducerInfo] = []
    for producer, count in counts.most_common():
        name = identifiers.queue_name(producer.queue)
        if key not in (None, producer.queue) or len(producers) == _PRODUCERS_MAX:
            continue
        if ctx.token is None or grants.allows(ctx.node, ctx.token, None, namespace, name):
            producers.append(ProducerInfo(name, producer.worker, producer.token, count))
    return ctx.respond(ProducerList(producers, sorted(responses.silent)))
