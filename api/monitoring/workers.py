"""Lists the workers of one queue, or of all queues that a client may see, with their leases and whether they have gone
silent.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial

import msgspec

from raftq.api.diagnosis.worker_rules import is_silent
from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import query_peers
from raftq.api.request.reads import local_view, require_queue
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.api.trackers import consumer_records
from raftq.queues.active_leases import ActiveLease

#: Maximum number of workers in one response.
_WORKERS_MAX = 1000
#: Maximum number of leases that are read for one response.
_LEASES_MAX = 10_000
#: A worker without a lease or a long poll counts as live for this long after its last request.
_LIVE_MS = 30_000


class Consumer(ResponseStruct):
    """A worker that leases messages of a queue."""

    #: The name in the worker's `Raftq-Worker` header. Without that header, its token or address.
    worker: str
    #: True if the worker is waiting for a message now.
    waiting: bool
    #: Number of messages that the worker has leased from this leader.
    leased: Count
    #: When the worker last requested messages.
    asked_at_ms: Milliseconds
    #: Number of messages that the worker holds now, and when it leased the oldest one (null if it holds none).
    holds: Count
    holds_since_ms: Milliseconds | None
    #: The raftq version from the header `User-Agent: raftq/VERSION`, which the Python client sends. null if unknown.
    version: str | None
    #: The version of the worker's application, and when the worker started, from the header `Rq-Application`. null if
    #: unknown.
    app_version: str | None
    started_at_ms: Milliseconds | None
    #: True if the worker waits for messages, has requested some in the last 30 seconds, or holds some and is not
    #: silent. In the list of all queues, a worker is live if that is true in any queue.
    live: bool


class ConsumerList(ResponseStruct):
    """The workers that hold messages or requested some in the last ten minutes, most recent request first."""

    consumers: list[Consumer]


class QueueConsumer(Consumer):
    """A worker, with the queue that it consumes."""

    queue: str
    #: True if the worker holds messages, and has not given a sign of life for a long time.
    silent: bool


class AllConsumers(ResponseStruct):
    """The workers that hold messages or requested some in the last ten minutes: silent workers first, then workers that
    hold messages.
    """

    consumers: list[QueueConsumer]
    #: false: there are more workers or leases than fit into one response.
    complete: bool
    #: Nodes that did not respond. Their workers may be missing, and no worker is then marked as silent.
    silent_nodes: list[str]


async def of_all(ctx: RequestContext) -> Response:
    """GET /v1/consumers: List the workers of all queues in the namespace on which the token has a scope. Silent workers
    come first."""
    namespace = identifiers.namespace()
    workers = _WorkerTable(ctx)
    with ctx.shared.scanner.permit(ctx):
        responses = await query_peers(ctx.node, "all-consumers", msgspec.msgpack.encode(namespace))
        await workers.add_consumers(await ctx.shared.consumers.for_namespace(namespace))
        for data in responses.payloads:
            await workers.add_consumers(msgspec.msgpack.decode(data, type=dict[str, list[consumer_records.Consumer]]))
        after = (0, 0)
        leases = 0
        while leases < _LEASES_MAX and (page := await ctx.shared.scanner.step(partial(_lease_page, ctx, after))):
            leases += len(page)
            workers.add_leases(page, may_be_silent=not responses.silent)
            after = page[-1][1].queue_number, page[-1][1].lease_id
    workers.mark_live()
    rows = workers.sorted()
    complete = len(rows) <= _WORKERS_MAX and leases < _LEASES_MAX
    return ctx.respond(AllConsumers(rows[:_WORKERS_MAX], complete, sorted(responses.silent)))


def _lease_page(ctx: RequestContext, after: tuple[int, int]) -> list[tuple[str, ActiveLease]]:
    return ctx.node.replica.stale().all_active_leases(RECORDS_PER_STEP, after)


async def consumers(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/consumers: List the workers that lease messages of a queue."""
    queue = ctx.queue
    scanner = ctx.shared.scanner
    require_queue(await local_view(ctx), queue)
    workers = _WorkerTable(ctx, {queue: identifiers.queue_name(queue)})
    responses = await query_peers(ctx.node, "consumers", msgspec.msgpack.encode(queue))
    await workers.add_consumers({queue: ctx.shared.consumers.for_queue(queue)})
    for data in responses.payloads:
        await workers.add_consumers({queue: msgspec.msgpack.decode(data, type=list[consumer_records.Consumer])})
    last_lease = 0

    def read() -> list[ActiveLease]:
        return ctx.node.replica.stale().active_leases(queue, RECORDS_PER_STEP, last_lease)

    with scanner.permit(ctx):
        while page := await scanner.step(read):
            last_lease = page[-1].lease_id
            workers.add_leases([(queue, lease) for lease in page], may_be_silent=not responses.silent)
    workers.mark_live()
    rows = sorted(workers.rows.values(), key=lambda row: -row.asked_at_ms)
    return ctx.respond(ConsumerList([_without_queue(row) for row in rows]))


def _without_queue(row: QueueConsumer) -> Consumer:
    return Consumer(*[getattr(row, name) for name in Consumer.__struct_fields__])


class _WorkerTable:
    """Merges the nodes' records of lease requests, and the current leases, into one entry for each queue and worker.

    A partition counts as the partitioned queue that it belongs to.
    """

    def __init__(self, ctx: RequestContext, visible: Mapping[str, str] = {}) -> None:
        """`visible` maps key -> name for the queues that the client is already known to have access to."""
        self._ctx = ctx
        #: Cache of queue key -> queue name, or None if the queue was deleted or the client may not see it.
        self._names: dict[str, str | None] = {**visible}
        #: (queue name, worker) -> the worker's row in the response.
        self.rows: dict[tuple[str, str], QueueConsumer] = {}

    def _visible_name(self, key: str) -> str | None:
        if key not in self._names:
            view = self._ctx.node.replica.stale()
            token = self._ctx.token
            parent_key = view.names(key)[-1]
            namespace, name = identifiers.split_key(parent_key)
            may_see = token is None or grants.allows(self._ctx.node, token, None, namespace, name)
            exists = namespace == identifiers.namespace() and view.settings(parent_key) is not None
            self._names[key] = name if may_see and exists else None
        return self._names[key]

    def _row(self, queue: str, worker: str) -> QueueConsumer:
        row = self.rows.get((queue, worker))
        if row is None:
            row = QueueConsumer(worker, False, 0, 0, 0, None, None, None, None, False, queue, False)
            self.rows[queue, worker] = row
        return row

    async def add_consumers(self, consumers: Mapping[str, Sequence[consumer_records.Consumer]]) -> None:
        for index, (key, queue_consumers) in enumerate(consumers.items()):
            if index % RECORDS_PER_STEP == 0:
                await asyncio.sleep(0)
            if (queue := self._visible_name(key)) is None:
                continue
            for consumer in queue_consumers:
                row = self._row(queue, consumer.worker)
                row.waiting = row.waiting or consumer.waiting > 0
                row.leased += consumer.leased
                if (asked_at_ms := round(consumer.asked_at * 1000)) >= row.asked_at_ms:
                    product, _, version = consumer.user_agent.partition("/")
                    row.asked_at_ms = asked_at_ms
                    row.version = version if product == "raftq" else None
                if consumer.started_at_ms and consumer.started_at_ms > (row.started_at_ms or 0):
                    row.started_at_ms = consumer.started_at_ms
                    row.app_version = consumer.app_version or None
                elif row.started_at_ms is None and row.asked_at_ms == asked_at_ms:
                    row.app_version = consumer.app_version or row.app_version

    def add_leases(self, leases: Sequence[tuple[str, ActiveLease]], *, may_be_silent: bool) -> None:
        now_ms = self._ctx.node.replica.wall_ms()
        for key, lease in leases:
            if (queue := self._visible_name(key)) is None:
                continue
            row = self._row(queue, lease.worker)
            row.holds += lease.messages
            row.holds_since_ms = min(row.holds_since_ms or lease.since_ms, lease.since_ms)
            # A lease proves that the worker requested messages when the lease began, even if no node has a record of
            # that request any more.
            row.leased = max(row.leased, row.holds)
            row.asked_at_ms = max(row.asked_at_ms, lease.since_ms)
            if may_be_silent and not row.waiting:
                row.silent = row.silent or is_silent(lease, row.asked_at_ms, now_ms)

    def mark_live(self) -> None:
        since_ms = self._ctx.node.replica.wall_ms() - _LIVE_MS
        rows = self.rows.values()
        live = {
            row.worker for row in rows if row.waiting or row.asked_at_ms > since_ms or (row.holds and not row.silent)
        }
        for row in rows:
            row.live = row.worker in live

    def sorted(self) -> list[QueueConsumer]:
        """Return the rows in this order: silent workers, workers with leases (oldest lease first), the rest (latest
        request first).
        """
        return sorted(
            self.rows.values(),
            key=lambda row: (
                not row.silent,
                row.holds_since_ms is None,
                row.holds_since_ms or -row.asked_at_ms,
                row.queue,
                row.worker,
            ),
        )
