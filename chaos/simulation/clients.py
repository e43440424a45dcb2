"""Simulated clients, which run a seeded random workload against the simulated cluster.

A client runs several sessions concurrently. A session enqueues, publishes or runs a transaction; leases and settles
messages; reads; or reconfigures queues. Clients follow redirects, try other nodes, retry idempotent commands, time out
and give up. Each attempt is an `Op`. Its outcome is `no` only if the node said that the command was not applied; any
other failure is `unknown`.

Clients depend only on the protocol `Cluster`.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final, Protocol, cast

import msgspec

from raftq.chaos.simulation import batch_workload, queries
from raftq.chaos.simulation.history import Op, Outcome, ReadResult
from raftq.chaos.simulation.queries import (
    BatchesQuery,
    LastRedriveQuery,
    MessageQuery,
    PeekQuery,
    Query,
    QueueInfoQuery,
    QueueNamesQuery,
    ScheduleQuery,
    SubscriptionsQuery,
    TokensQuery,
)
from raftq.queues import commands, message_format, receipt_checks
from raftq.queues.commands import (
    Ack,
    AckSingles,
    Backoff,
    CancelRedrive,
    CheckedSlots,
    Command,
    CreateToken,
    DefineQueue,
    DefineQueueWithMetadata,
    DefineQueueWithOptions,
    DefineSchedule,
    DefineTopic,
    DeleteMessage,
    DeleteQueue,
    DeleteSchedule,
    Enqueue,
    EnqueuePart,
    Extend,
    Grant,
    Lease,
    LeaseGroups,
    LeaseSingles,
    LeaseSlots,
    LiftQuarantine,
    ManageMessages,
    Nack,
    NackWithReason,
    Operation,
    Publish,
    PurgeQueue,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    ReleaseLater,
    RequestKey,
    RevokeToken,
    Schedule,
    Slots,
    Subscribe,
    Transact,
    Unsubscribe,
)
from raftq.queues.replies import Leased, SinglesLeased
from raftq.queues.views.view import View
from raftq.replication.replica import Committed, OutcomeUnknown, Quarantined, ReplicaError

#: The queues of the workload, as "namespace/name". HOT has such short leases that they expire while workers hold them.
#: Dead letters of JOBS go to DEAD and are redriven. SCRATCH is purged, and its messages are replaced and discarded.
#: TEMPORARY is deleted and created again.
HOT: Final = "default/hot"
JOBS: Final = "default/jobs"
IDS: Final = "default/ids"
DEAD: Final = "default/dead"
SCRATCH: Final = "default/scratch"
GROUPED: Final = "default/grouped"
FAIR: Final = "default/fair"
PARTITIONED: Final = "default/parted"
TEMPORARY: Final = "other/temporary"
QUEUES: Final = (HOT, HOT, JOBS, JOBS, JOBS, IDS, IDS, TEMPORARY, SCRATCH, GROUPED, FAIR, PARTITIONED)
#: Keys of the partitions of the queue PARTITIONED.
PARTITIONS: Final = tuple(f"{PARTITIONED}.{index}" for index in range(3))
LARGE: Final = "default/large"
#: A queue that no planted defect names, so that it shows whether the other queues work during a quarantine.
BYSTANDER: Final = "default/bystander"
TOPIC: Final = "default/news"
SCHEDULE: Final = "default/beat"

_SETTINGS: Final = {
    HOT: QueueSettings(lease_ms=400),
    JOBS: QueueSettings(
        lease_ms=2_000,
        delay_ms=100,
        retention_ms=15_000,
        dead_letter_queue=DEAD,
        max_failures=2,
        backoff=Backoff(100, 3_000, 800),
    ),
    IDS: QueueSettings(lease_ms=1_500, dedup_window_ms=2_500),
    DEAD: QueueSettings(lease_ms=1_000),
    SCRATCH: QueueSettings(lease_ms=700, retention_ms=6_000, max_failures=2, max_messages=12, max_bytes=30_000),
    GROUPED: QueueSettings(lease_ms=800, max_leased_per_group=1),
    FAIR: QueueSettings(lease_ms=800),
    PARTITIONED: QueueSettings(
        lease_ms=900, max_leased_per_group=2, dedup_window_ms=2_500, dead_letter_queue=DEAD, max_failures=2
    ),
    TEMPORARY: QueueSettings(lease_ms=1_000, dedup_window_ms=0),
}
_GROUPS: Final = ("g1", "g2", "g3", "g4", "g5")
_RED: Final = b'{"color":["red"]}'
_SUBSCRIBED: Final = {JOBS: _RED, SCRATCH: b"{}"}
_BODY_BYTES: Final = (0, 1, 20, 20, 60, 200, 1_000, 5_000)
#: Size of a large message body, and the longest wait before one client enqueues and leases eight such messages. Each
#: body is kept in the recorded history and on every node, so a run with large bodies needs 2 GiB of memory.
_LARGE_BYTES: Final = 17_500_000
_LARGE_DELAY_SECONDS_MAX: Final = 10.0
#: Average number of operations in a session, which is one activity of a client, such as a lease and its acks.
_OPS_PER_SESSION: Final = 1.6
#: Maximum number of sessions (activities such as an enqueue, or a lease and its acks) that one client runs
#: concurrently.
_SESSIONS_MAX: Final = 12


class Cluster(Protocol):
    """The cluster as simulated clients see it. A returned future may raise a `ReplicaError`, or never complete."""

    def rng_for(self, name: str) -> Random:
        """Return the random number generator for the client `name`, derived from the run's seed."""
        ...

    def nodes(self) -> Sequence[str]:
        """Return all nodes that a client may know, including dead and removed ones."""
        ...

    def now(self) -> float: ...
    def submit(self, node: str, command: Command) -> asyncio.Future[Committed]: ...
    def read(self, node: str, reader: Callable[[View], Any]) -> asyncio.Future[ReadResult]:
        """Call `reader` with the node's view.

        The result contains its return value and the applied index that it saw.
        """
        ...

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None: ...


class Listener(Protocol):
    def invoked(self, op: Op) -> None: ...
    def returned(self, op: Op) -> None: ...


class Clients:
    """All simulated clients of a run.

    `rate` is the number of operations per second over all clients, without retries. With `large`, some message bodies
    have many megabytes. With `compresses`, the large bodies of random enqueues are compressed. Without
    `checks_receipts`, receipts carry no check, like those of SQS.
    """

    def __init__(
        self,
        cluster: Cluster,
        listener: Listener,
        *,
        rate: float,
        clients: int = 6,
        large: bool = False,
        compresses: bool = False,
        checks_receipts: bool = False,
    ) -> None:
        self.cluster = cluster
        self.listener = listener
        self._large = large
        self.ids = count(1)
        #: Statistics: the number of operations by kind (without retries), and of attempts by outcome.
        self.operations: Counter[str] = Counter()
        self.outcomes: Counter[Outcome] = Counter()
        self.stopped = False
        self.checks_receipts = checks_receipts
        self.compresses = compresses
        self._running_sessions = 0
        pause = clients * _OPS_PER_SESSION / rate
        self._clients = [
            SimClient(self, f"c{number}", cluster.rng_for(f"c{number}"), pause) for number in range(1, clients + 1)
        ]

    def start(self) -> None:
        for client in self._clients:
            self.cluster.spawn(client.run())
        # Large messages get their own client. They must go to one particular node, and a client sends all its
        # concurrent requests to the same node.
        if self._large:
            self.start_session(SimClient(self, "c99", self.cluster.rng_for("c99"), 0.0).send_large_messages())

    def stop(self) -> None:
        """Make the clients stop starting sessions and stop retrying."""
        self.stopped = True

    def probe(self, queue: str = JOBS) -> None:
        """Start one more write, which is retried until it succeeds, to detect that the cluster has recovered."""
        self.start_session(self._clients[0].probe(queue))

    def fill(self, queue: str, delay_ms: int) -> None:
        """Let each client enqueue to `queue` twice, mostly with this delay."""
        for client in self._clients * 2:
            self.start_session(client.enqueue_to(queue, delay_ms))

    def work_at(self, node: str, queue: str) -> None:
        """Let a client lease a message of `queue` at `node`, and ack it."""
        self.start_session(self._clients[-1].work_at(node, queue))

    def write_at(self, node: str, seconds: float) -> None:
        """Let the clients send writes to `node` for `seconds`, without waiting for the responses."""
        self.start_session(self._clients[0].write_at(node, seconds))

    def lift(self, owner: str) -> None:
        self.start_session(self._clients[0].lift(owner))

    def read_for(self, seconds: float) -> None:
        for client in [*self._clients, *self._clients]:
            self.start_session(client.read_for(seconds))

    def write_for(self, seconds: float, sessions: int, body_bytes: int, pause: float) -> None:
        """Let each client enqueue for `seconds` in `sessions` concurrent loops, even after `stop` was called.

        `pause` is the longest sleep between two writes, in seconds.
        """
        for client in self._clients * sessions:
            self.start_session(client.write_for(seconds, body_bytes, pause))

    @property
    def idle(self) -> bool:
        """Return whether no operation is in progress."""
        return self._running_sessions == 0

    def start_session(self, session: Coroutine[Any, Any, None], done: Callable[[], None] = lambda: None) -> None:
        self._running_sessions += 1
        self.cluster.spawn(self._run_session(session, done))

    async def _run_session(self, session: Coroutine[Any, Any, None], done: Callable[[], None]) -> None:
        try:
            await session
        finally:
            self._running_sessions -= 1
            done()


class SimClient:
    def __init__(self, clients: Clients, name: str, rng: Random, pause: float) -> None:
        self._clients = clients
        self._cluster = clients.cluster
        self.name = name
        self._rng = rng
        self._pause = pause
        self._node = ""
        self._serial = count(1)
        self._sessions = 0

    async def run(self) -> None:
        for queue in _SETTINGS:
            self._start_session(self._define(queue, _SETTINGS[queue]))
        self._start_session(self._define_topic())
        self._start_session(self._define_schedule())
        while not self._clients.stopped:
            await asyncio.sleep(self._rng.expovariate(1 / self._pause))
            if self._sessions < _SESSIONS_MAX and not self._clients.stopped:
                self._start_session(self._session())

    def _start_session(self, session: Coroutine[Any, Any, None]) -> None:
        def done() -> None:
            self._sessions -= 1

        self._sessions += 1
        self._clients.start_session(session, done)

    async def enqueue_to(self, queue: str, delay_ms: int) -> None:
        command = self._enqueue(queue)
        command.parts[0] = msgspec.structs.replace(command.parts[0], delay_ms=delay_ms)
        await self._write(command)

    async def work_at(self, node: str, queue: str) -> None:
        self._node = node
        op = await self._write(msgspec.structs.replace(self._lease(queue), max=1, settle=False))
        if op is not None and isinstance(op.reply, Leased) and op.reply.ranges:
            await self._write(Ack(queue, op.reply.queue_number, [self._receipts(op.reply)]))

    async def write_at(self, node: str, seconds: float) -> None:
        async def write() -> None:
            command = self._enqueue(HOT)
            self._node = node
            await self._attempt_write(command, commands.encode(command), 0.5)

        until = self._cluster.now() + seconds
        while self._cluster.now() < until:
            self._clients.start_session(write())
            await asyncio.sleep(0.01)

    async def lift(self, owner: str) -> None:
        await self._write(LiftQuarantine(owner))

    async def probe(self, queue: str) -> None:
        while True:
            command = self._enqueue(queue)
            op = await self._attempt_write(command, commands.encode(command), 0.5)
            if op is not None and op.outcome == "ok":
                return
            await asyncio.sleep(0.02)

    async def write_for(self, seconds: float, body_bytes: int, pause: float) -> None:
        until = self._cluster.now() + seconds
        while self._cluster.now() < until:
            body = b"%s-%d:" % (self.name.encode(), next(self._serial)) + bytes(body_bytes)
            command = Enqueue(
                HOT,
                [
                    EnqueuePart(
                        0, None, message_format.pack([message_format.pack_message(body, kind=message_format.BINARY)])
                    )
                ],
            )
            await self._attempt_write(command, commands.encode(command), 5.0)
            await asyncio.sleep(pause * self._rng.random())

    async def read_for(self, seconds: float) -> None:
        until = self._cluster.now() + seconds
        while self._cluster.now() < until and not self._clients.stopped:
            await self._read(self._query(self._rng.choice(QUEUES)))
            await asyncio.sleep(0.02 * self._rng.random())

    async def _session(self) -> None:
        rng = self._rng
        queue = rng.choice(QUEUES)
        kinds = ("enqueue", "publish", "transact", "work", "share", "ask", "change", "operate", "batch")
        [kind] = rng.choices(kinds, (38, 3, 4, 34, 6, 14, 3, 5, 1))
        if kind == "enqueue":
            await self._write(self._enqueue(queue))
        elif kind == "publish":
            await self._write(Publish(TOPIC, self._enqueue(HOT).parts, self._maybe_request_key(0.5)))
        elif kind == "transact":
            await self._transact(queue)
        elif kind == "work":
            await self._work(DEAD if rng.random() < 0.08 else queue)
        elif kind == "share":
            await self._work_together(queue)
        elif kind == "ask":
            await self._read(self._query(rng.choice((queue, queue, queue, DEAD))))
        elif kind == "change":
            await self._change_queue(queue)
        elif kind == "batch":
            enqueues = [self._enqueue(rng.choice((HOT, JOBS, IDS, GROUPED, PARTITIONED))) for _ in range(2)]
            for command in batch_workload.batch_commands(rng, f"{self.name}-{next(self._serial)}", enqueues):
                await self._write(command)
        else:
            await self._admin_operation()

    # Random commands and queries

    def _maybe_request_key(self, probability: float) -> RequestKey | None:
        if self._rng.random() >= probability:
            return None
        return RequestKey(f"{self.name}-{next(self._serial)}", self._rng.choice((2_000, 20_000, 60_000)))

    def _enqueue(self, queue: str) -> Enqueue:
        """Return a random enqueue command with one or two `EnqueuePart`s (messages that share a priority and a delay).

        Each message body begins with a unique name.
        """
        rng = self._rng
        counts = [rng.choice((1, 1, 1, 2, 5)) for _ in range(rng.choice((1, 1, 1, 2)))]
        positions = rng.sample(range(sum(counts)), sum(counts))
        parts: list[EnqueuePart] = []
        for number in counts:
            body = b"%s-%d:" % (self.name.encode(), next(self._serial))
            size = rng.choice(_BODY_BYTES)
            attributes = rng.choice((b"", b"", b'{"color":"red"}', b'{"color":"blue"}'))
            has_group = queue in (GROUPED, FAIR, PARTITIONED) and rng.random() < 0.9
            group = rng.choice(_GROUPS).encode() if has_group else b""
            bodies = [b'"%s%d%s"' % (body, index, b"." * size) for index in range(number)]
            messages = [message_format.pack_message(text, attributes=attributes, group=group) for text in bodies]
            if self._clients.compresses:
                messages = [message_format.compress(data) for data in messages]
            has_dedup_id = queue in (IDS, PARTITIONED) and rng.random() < 0.8
            keyed = queue == SCRATCH and rng.random() < 0.4
            parts.append(
                EnqueuePart(
                    priority=rng.choice((0, 0, 0, 4, 9)),
                    delay_ms=rng.choice((None, 0, 0, 0, 300, 2_000)),
                    blob=message_format.pack(messages),
                    request_indexes=sorted(positions[:number]) if len(counts) > 1 else None,
                    dedup_ids=[f"id{rng.randrange(40)}" for _ in range(number)] if has_dedup_id else None,
                    replace_keys=[f"key{rng.randrange(6)}" for _ in range(number)] if keyed else None,
                )
            )
            positions = positions[number:]
        return Enqueue(queue, parts, self._maybe_request_key(0.5), auto_create=queue != FAIR)

    def _lease(self, queue: str) -> Lease:
        """Return a random lease command.

        `max_bytes` is too large to limit any lease. It differs in each command only so that the checker can tell
        otherwise identical commands apart in the log.
        """
        rng = self._rng
        kind = LeaseGroups if queue in (GROUPED, PARTITIONED) and rng.random() < 0.3 else Lease
        return kind(
            queue,
            max=rng.choice((1, 2, 5, 10, 20)),
            lease_ms=rng.choice((None, None, 300, 3_000)),
            request=self._maybe_request_key(0.4),
            max_bytes=(8 << 20) + int(self.name[1:]) * 1_000_000 + next(self._serial),
            settle=rng.random() < 0.06,
            groups=rng.sample(_GROUPS, 2) if queue in (GROUPED, PARTITIONED) and rng.random() < 0.3 else None,
        )

    def _receipts(self, lease: Leased, slots: list[int] | None = None) -> LeaseSlots:
        """Name slots of a lease, by default all, as the API does for the receipts that it has issued."""
        slots = _all_slots(lease) if slots is None else slots
        if self._clients.checks_receipts:
            return CheckedSlots(lease.lease_id, slots, receipt_checks.check_of(lease.ranges))
        return Slots(lease.lease_id, slots)

    def _redrive(self) -> Redrive:
        rng = self._rng
        return Redrive(
            DEAD,
            target=rng.choice((None, None, None, HOT)),
            filter=rng.choice((b"{}", b"{}", _RED)),
            per_second=rng.choice((None, 1, 2, 20)),
            redrives_max=rng.choice((None, 1, 3)),
            limit=rng.choice((None, None, 4)),
            request=self._maybe_request_key(0.5),
        )

    def _query(self, queue: str) -> Query:
        rng = self._rng
        queue = rng.choice(PARTITIONS) if queue == PARTITIONED else queue
        peek = PeekQuery(queue, rng.choice(("ready", "delayed", "leased")), rng.choice((1, 5, 30)))
        find = MessageQuery(queue, rng.choice((0, 0, 4, 9)), rng.randrange(1, 300))
        rare: tuple[Query, ...] = (
            QueueNamesQuery(queue.partition("/")[0]),
            LastRedriveQuery(DEAD),
            SubscriptionsQuery(TOPIC),
            ScheduleQuery(SCHEDULE),
            TokensQuery(),
            BatchesQuery(),
        )
        return rng.choice((QueueInfoQuery(queue), peek, peek, find, rng.choice(rare)))

    # Kinds of client sessions

    async def _work(self, queue: str) -> None:
        """Act like a worker: lease messages, wait, and then settle them or let their leases expire."""
        op = await self._write(self._lease(queue))
        if op is None or not isinstance(op.reply, Leased) or not op.reply.ranges:
            return
        rng = self._rng
        lease = op.reply
        await asyncio.sleep(rng.choice((0.01, 0.05, 0.2, 0.6)) * rng.random())
        if rng.random() < 0.15:
            await self._write(Extend(queue, lease.queue_number, [self._receipts(lease)], rng.choice((None, 500))))
            await asyncio.sleep(0.3 * rng.random())
        slots = _all_slots(lease)
        rng.shuffle(slots)
        while slots and rng.random() < 0.92:
            number = rng.choice((2, 10, 20))
            await self._settle(queue, lease, sorted(slots[:number]))
            slots = slots[number:]

    async def _work_together(self, queue: str) -> None:
        """Act like several workers whose leases and acks a node coalesces. Without a reply, each retries by itself."""
        rng = self._rng
        count = self._rng.choice((2, 3, 6))
        ids = [f"{self.name}-{next(self._serial)}" for _ in range(count)]
        shared = LeaseSingles(queue, count, request_ids=ids, keep_ms=20_000, workers=[self.name] * count)
        op = await self._write(shared)
        if op is not None and isinstance(op.reply, SinglesLeased):
            leases = op.reply.replies
        else:
            retries = [await self._write(Lease(queue, 1, request=RequestKey(name, 20_000))) for name in ids]
            leases = [op.reply for op in retries if op is not None and isinstance(op.reply, Leased) and op.reply.ranges]
        await asyncio.sleep(rng.choice((0.01, 0.2, 1.0)) * rng.random())
        if not leases:
            return
        number = leases[0].queue_number
        receipts = [self._receipts(lease) for lease in leases]
        op = await self._write(AckSingles(queue, number, receipts, None, ids[: len(leases)], 20_000))
        if op is None or rng.random() < 0.2:
            for lease, name in zip(leases, ids, strict=False):
                request = rng.choice((None, RequestKey(name, 20_000)))
                await self._write(Ack(queue, lease.queue_number, [self._receipts(lease)], request))

    async def send_large_messages(self) -> None:
        """Enqueue eight large messages, then lease them with eight concurrent requests to the first node.

        If that node is a follower, the replies that the leader sends to it together exceed one network frame.
        """
        await asyncio.sleep(_LARGE_DELAY_SECONDS_MAX * self._rng.random())
        for _ in range(8):
            name = b"%s-%d:" % (self.name.encode(), next(self._serial))
            message = message_format.pack_message(name + bytes(_LARGE_BYTES), kind=message_format.BINARY)
            request = RequestKey(name.decode(), 60_000)
            await self._write(Enqueue(LARGE, [EnqueuePart(0, None, message_format.pack([message]))], request))
        self._node = self._cluster.nodes()[0]
        leases = [msgspec.structs.replace(self._lease(LARGE), max=1) for _ in range(8)]
        for op in await asyncio.gather(*map(self._write, leases)):
            if op is not None and isinstance(op.reply, Leased) and op.reply.ranges:
                await self._write(Ack(LARGE, op.reply.queue_number, [self._receipts(op.reply)]))

    async def _settle(self, queue: str, lease: Leased, slots: list[int]) -> None:
        rng = self._rng
        leases = [self._receipts(lease, slots)]
        roll = rng.random()
        command: Command = Ack(queue, lease.queue_number, leases, self._maybe_request_key(0.1))
        if roll < 0.12:
            delay_ms = rng.choice((None, 0, 200, 1_500))
            nack = queue, lease.queue_number, leases, delay_ms, self._maybe_request_key(0.3)
            command = NackWithReason(*nack, "no answer") if rng.random() < 0.3 else Nack(*nack)
        elif roll < 0.2:
            released = queue, lease.queue_number, leases, self._maybe_request_key(0.3)
            command = Release(*released) if roll < 0.16 else ReleaseLater(*released, 1_500)
        elif roll < 0.26:
            command = Reject(queue, lease.queue_number, leases, rng.choice(("", "no")), self._maybe_request_key(0.3))
        await self._write(command)
        # Sometimes send another ack afterwards, like a slow worker or one that is unsure whether its request arrived.
        if rng.random() < 0.08:
            await asyncio.sleep(rng.random())
            await self._write(Ack(queue, lease.queue_number, leases))

    async def _transact(self, queue: str) -> None:
        """Settle leased messages and enqueue others in one transaction, sometimes after the lease has expired."""
        rng = self._rng
        namespace = queue.partition("/")[0]
        op = await self._write(self._lease(queue))
        operations: list[Operation] = []
        if op is not None and isinstance(op.reply, Leased) and op.reply.ranges:
            number = op.reply.queue_number
            slots = _all_slots(op.reply)
            some = self._receipts(op.reply, rng.sample(slots, rng.randint(1, len(slots))))
            operations.append(rng.choice((Ack, Ack, Ack, Nack, Release, Reject))(queue, number, [some]))
            await asyncio.sleep(rng.choice((0.01, 0.1, 1.0)) * rng.random())
        targets = [key for key in _SETTINGS if key.startswith(namespace)]
        some_targets = rng.sample(targets, min(rng.choice((0, 1, 1, 2)), len(targets)))
        operations += [msgspec.structs.replace(self._enqueue(target), request=None) for target in some_targets]
        if operations:
            await self._write(Transact(namespace, operations, self._maybe_request_key(0.6)))

    async def _admin_operation(self) -> None:
        """Perform one rare administrative operation, such as a purge, a redrive or a change of a subscription."""
        rng = self._rng
        kinds = ("purge", "delete", "delete", "redrive", "redrive", "cancel", "subscribe", "schedule", "token")
        what = rng.choice(kinds)
        if what == "purge":
            await self._write(PurgeQueue(SCRATCH, self._maybe_request_key(0.5)))
        elif what == "delete":
            await self._manage_messages(rng.choice((SCRATCH, IDS, JOBS)))
        elif what == "redrive":
            await self._write(self._redrive())
            if rng.random() < 0.5:  # Start a second redrive while the first may still be running.
                await asyncio.sleep(0.3 * rng.random())
                await self._write(self._redrive())
        elif what == "cancel":
            await self._write(CancelRedrive(DEAD))
        elif what == "schedule":
            await self._write(DeleteSchedule(SCHEDULE))
            await self._define_schedule()
        elif what == "token":
            await self._change_token()
        else:
            queue = rng.choice(list(_SUBSCRIBED))
            await self._write(Unsubscribe(TOPIC, queue))
            await asyncio.sleep(0.5 * rng.random())
            await self._write(Subscribe(TOPIC, queue, _SUBSCRIBED[queue]))

    async def _change_token(self) -> None:
        """Create or revoke one of a few tokens, so that token ids are reused."""
        rng = self._rng
        token = f"{rng.randrange(3):012x}"
        if rng.random() < 0.3:
            await self._write(RevokeToken(token))
            return
        digest = bytes([rng.randrange(2)]) * 32
        expires_ms = rng.choice((None, None, 1, 1 << 50))
        grants = [Grant("consume", "jobs*"), Grant("produce", "*")]
        await self._write(CreateToken(token, digest, "worker", "default", grants, expires_ms, rng.random() < 0.3))

    async def _manage_messages(self, queue: str) -> None:
        """Peek at a queue, then delete, make ready or redrive some of the messages found."""
        info = await self._read(QueueInfoQuery(queue))
        page = await self._read(PeekQuery(queue, self._rng.choice(("ready", "ready", "delayed", "leased")), 5))
        if info is None or page is None or info.value[2] is None:
            return
        message_ids = [(info.value[2].number, message[0], message[1]) for message in page.value or ()]
        for message_id in message_ids[:2]:
            await self._write(DeleteMessage(queue, *message_id))
        request = self._maybe_request_key(0.5)
        await self._write(
            self._rng.choice(
                (
                    ManageMessages(queue, "delete", message_ids, None, request),
                    ManageMessages(queue, "make_ready", message_ids, None, request),
                    ManageMessages(queue, "redrive", message_ids, DEAD, request),
                )
            )
        )

    async def _define(self, queue: str, settings: QueueSettings) -> None:
        # Set the option `fair` (serve message groups round robin) only when the queue is created. An existing queue is
        # converted gradually, which the reference model does not implement.
        if queue == FAIR:
            await self._write(DefineQueueWithOptions(queue, settings, only=[], options={"fair": 1}))
            return
        partitions = len(PARTITIONS) if queue == PARTITIONED else None
        await self._write(DefineQueue(queue, settings, partitions=partitions))
        if self._rng.random() < 0.3:
            await self._write(DefineQueueWithMetadata(queue, settings, only=[], metadata={"by": self.name}))

    async def _define_schedule(self) -> None:
        """Define a schedule that has been due since 1970, so that the ticks of the last minute all fire at once."""
        rng = self._rng
        part = EnqueuePart(
            rng.choice((0, 4)),
            None,
            message_format.pack([message_format.pack_message(b'"%s beats"' % self.name.encode())]),
        )
        definition = Schedule(None, "UTC", 4_000, JOBS, None, part, rng.choice(("skip", "one")), rng.random() < 0.1)
        await self._write(DefineSchedule(SCHEDULE, definition, 1))

    async def _define_topic(self) -> None:
        await self._write(DefineTopic(TOPIC))
        for queue, filter_text in _SUBSCRIBED.items():
            await self._write(Subscribe(TOPIC, queue, filter_text))

    async def _change_queue(self, queue: str) -> None:
        rng = self._rng
        settings = _SETTINGS[queue]
        if queue == FAIR:
            await self._define(queue, settings)
        if queue == TEMPORARY:
            await self._write(DeleteQueue(queue))
            if rng.random() < 0.5:
                await self._define(queue, settings)
            return
        for paused in (True, False):
            changed = msgspec.structs.replace(settings, paused=paused)
            await self._write(DefineQueue(queue, changed, create=False, only=rng.choice((None, ["paused"]))))
            await asyncio.sleep(0.5 * rng.random())

    # Sending requests, with timeouts and retries

    async def _write(self, command: Command) -> Op | None:
        """Send the command, and retry until it is acknowledged or the client gives up.

        After an unknown outcome, the command is retried only if it is idempotent.
        """
        rng = self._rng
        self._clients.operations[type(command).__name__] += 1
        needs_request_id = isinstance(command, Enqueue | Lease | AckSingles | Publish | Transact | Redrive)
        is_idempotent = getattr(command, "request", None) is not None or not needs_request_id
        until = self._cluster.now() + rng.choice((0.5, 2.0, 8.0))
        timeout = rng.choice((0.1, 0.4, 1.5))
        encoded = commands.encode(command)  # Encode only once: the history stores the bytes for every attempt.
        while True:
            op = await self._attempt_write(command, encoded, timeout, stop_on_unknown=not is_idempotent)
            if op is not None or self._clients.stopped or self._cluster.now() > until:
                return op if op is not None and op.outcome == "ok" else None
            await asyncio.sleep(rng.choice((0.01, 0.05, 0.2)) * rng.random())

    async def _attempt_write(
        self, command: Command, encoded: bytes, timeout: float, *, stop_on_unknown: bool = False
    ) -> Op | None:
        """Send the command once. Return the recorded operation, or None if the command should be retried.

        With `stop_on_unknown`, an operation with an unknown outcome is returned too, so that it is not retried.
        """
        op = self._invoke("write", encoded)
        committed = await self._attempt(op, partial(self._cluster.submit, op.node, command), timeout)
        if isinstance(committed, Committed):
            op.index = committed.index
            op.position = committed.position
            op.reply = committed.reply
            op.messages = committed.details
        self._returned(op)
        if isinstance(committed, Quarantined):  # A quarantine lasts longer than a client retries.
            return op
        return op if op.outcome == "ok" or (stop_on_unknown and op.outcome == "unknown") else None

    async def _read(self, query: Query) -> ReadResult | None:
        self._clients.operations["read"] += 1
        for _ in range(3):
            op = self._invoke("read", queries.encode(query))
            op.view = await self._attempt(op, partial(self._cluster.read, op.node, query.run_on_view), 1.0)
            self._returned(op)
            if op.outcome == "ok" or self._clients.stopped:
                return cast("ReadResult | None", op.view)
            await asyncio.sleep(0.05 * self._rng.random())
        return None

    def _invoke(self, kind: Any, data: bytes) -> Op:
        """Create and record an operation for the node that responded last, or sometimes for a random node."""
        node = self._node
        if not node or self._rng.random() < 0.1:
            node = self._rng.choice(self._cluster.nodes())
        op = Op(next(self._clients.ids), self.name, kind, data, node, self._cluster.now())
        self._clients.listener.invoked(op)
        return op

    async def _attempt(self, op: Op, call: Callable[[], asyncio.Future[Any]], timeout: float) -> Any:
        """Await `call` and set `op.outcome`. Return its result or `Quarantined`, or None after other errors."""
        result = None
        try:
            result = await asyncio.wait_for(call(), timeout)
        except TimeoutError, OutcomeUnknown:
            op.outcome = "unknown"
            self._switch_node(op, op.node if self._rng.random() < 0.4 else None)
        except Quarantined as refusal:
            op.outcome = "no"
            result = refusal
        except ReplicaError as error:
            op.outcome = "no"
            self._switch_node(op, getattr(error, "leader", None))
        else:
            op.outcome = "ok"
            self._node = op.node
        return result

    def _switch_node(self, op: Op, leader: str | None) -> None:
        """After a failure, switch to `leader` or to another node, unless another session of this client has switched
        already.
        """
        if self._node in ("", op.node):
            others = [node for node in self._cluster.nodes() if node != op.node]
            self._node = leader or self._rng.choice(others or [op.node])

    def _returned(self, op: Op) -> None:
        op.returned_at = self._cluster.now()
        assert op.outcome is not None
        self._clients.outcomes[op.outcome] += 1
        self._clients.listener.returned(op)


def _all_slots(lease: Leased) -> list[int]:
    return list(range(sum(leased_range.count for leased_range in lease.ranges)))
