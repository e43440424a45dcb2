"""The state that command handlers work on: the core's tables, and one instance of each feature."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec

from raftq.queues import keys, records
from raftq.queues.acked_leases import AckedLeases
from raftq.queues.active_leases import ActiveLeases
from raftq.queues.blocks import Block, BlockStore
from raftq.queues.hooks import Feature, Hooks
from raftq.queues.inherited_retention import Retentions
from raftq.queues.queue_store import QueueStore
from raftq.queues.records import Cluster, LeaseRecord, MessageRange, QueueRecord
from raftq.queues.reply_cache import ReplyCache
from raftq.queues.timer_index import TimerIndex
from raftq.queues.timer_turns import TimerTurns
from raftq.queues.waiting_messages import WaitingMessages
from raftq.replication.state_machine import Tables


class LastLease(msgspec.Struct, gc=False, frozen=True):
    """What the latest lease command selected, so that `Machine.deliveries` need not read it from the tables again."""

    lease_id: int
    ranges: list[MessageRange]
    #: For each item of `ranges`: the storage record with its messages, or None if the lease did not have to read it.
    blocks: list[Block | None]
    #: For each item of `ranges`: sequence number -> reason of the message's last nack. Set only for an auto-ack lease,
    #: which deletes these reasons from the tables before the messages are sent to the worker.
    auto_ack_reasons: list[dict[int, str]] | None = None


#: The value of `State.last_lease` until a command of the log entry leases messages. No lease has the id 0.
NO_LEASE: Final = LastLease(0, [], [])


class PartitionedName(NamedTuple):
    """The name of a partitioned queue, which stands for several queues. See `features.partitions`."""

    #: Internal number of the partitioned queue as a whole, taken from the same counter as the numbers of queues.
    number: int
    #: Queue keys of the partitions.
    queues: list[str]
    created_index: int


class State:
    """All components of the state machine.

    Their memory is only a cache: a new State over the same tables behaves exactly like the old one.
    """

    __slots__ = (
        "_components",
        "acked_leases",
        "active_leases",
        "blocks",
        "cleanup_timers",
        "cluster",
        "compaction_timers",
        "deadlines",
        "diverted",
        "hooks",
        "last_lease",
        "open_leases",
        "partitioned",
        "queues",
        "reply_cache",
        "retentions",
        "timer_turns",
        "txn",
        "version_max",
        "waiting",
        "wall_timers",
    )

    def __init__(self, txn: Tables, version_max: int, features: Sequence[type[Feature]]) -> None:
        self.txn = txn
        self.version_max = version_max
        stored = txn.get(keys.CLUSTER)
        self.cluster = Cluster() if stored is None else records.decode_cluster(stored)
        self.compaction_timers = TimerIndex(txn, keys.COMPACTION_TIMER)
        self.cleanup_timers = TimerIndex(txn, keys.CLEANUP_TIMER)
        self.blocks = BlockStore(txn, self.cluster, self.compaction_timers, self.cleanup_timers)
        self.queues = QueueStore(txn, self.cluster, self.blocks, self._after_create)
        self.deadlines = TimerIndex(txn, keys.DEADLINE)
        self.acked_leases = AckedLeases(txn, self.cluster, self.deadlines)
        self.active_leases = ActiveLeases(txn, self.cluster, self.blocks)
        self.wall_timers = TimerIndex(txn, keys.WALL_TIMER)
        self.timer_turns = TimerTurns(txn, self.cluster, self.deadlines, self.wall_timers)
        self.reply_cache = ReplyCache(txn, self.cluster, self.wall_timers, self.cleanup_timers)
        self.hooks = Hooks(self.queues.peek_number)
        self.retentions = Retentions(txn)
        self.waiting = WaitingMessages(txn, self.cluster, self.blocks, self.wall_timers, self.hooks, self.retentions)
        #: Key of each partitioned queue -> its partitions.
        self.partitioned: dict[str, PartitionedName] = {}
        #: Key of each queue that takes no messages now -> key of the queue that receives them in its place.
        self.diverted: dict[str, str] = {}
        #: The most recent lease of the current or latest log entry, from which `Machine.deliveries` reads its messages.
        self.last_lease = NO_LEASE
        #: The lease records that the current `Transact` command settles, by key. They are cached so that each is
        #: decoded and written only once.
        self.open_leases: dict[bytes, LeaseRecord] = {}
        self._components: dict[type[Any], Any] = {}
        self.hooks.features = tuple([self.component(kind) for kind in features])
        self.hooks.move_listeners = tuple(
            [self.component(kind) for kind in features if kind.on_move is not Feature.on_move]
        )
        self.hooks.dead_letter_listeners = tuple(
            [self.component(kind) for kind in features if kind.before_dead_letters is not Feature.before_dead_letters]
        )

    def _after_create(self, queue: QueueRecord) -> None:
        for feature in self.hooks.features:
            feature.after_create(queue)

    def component[F](self, kind: type[F]) -> F:
        """Return the single instance of a feature or helper class, and create it on first use."""
        instance: F | None = self._components.get(kind)
        if instance is None:
            instance = self._components[kind] = kind(self)  # type: ignore[call-arg]
        return instance

    def first_queue_key(self, key: str) -> str:
        """Return `key`, or the key of its first partition if it names a partitioned queue."""
        name = self.partitioned.get(key)
        return key if name is None else name.queues[0]

    def whole_queue_key(self, key: str) -> str:
        """Return the key of the partitioned queue if `key` is one of its partitions, else `key`."""
        parent = key.rpartition(".")[0]
        name = self.partitioned.get(parent)
        return parent if name is not None and key in name.queues else key

    def receiver_key(self, key: str) -> str:
        """Return the key of the queue that receives the dead letters, follow-ups and other indirect messages for `key`.

        It differs from `key` only while that queue is diverted, and the queue may not exist yet.
        """
        while self.diverted and (receiver := self.diverted.get(self.whole_queue_key(key))) is not None:
            key = receiver
        return key

    def flush(self) -> None:
        """Write all buffered changes to the tables."""
        self.blocks.flush()
        if self.active_leases.begun or self.active_leases.ended:
            self.active_leases.flush()
        if self.acked_leases.pending:
            self.acked_leases.flush()
        self.queues.flush()
        if self.reply_cache.open:
            self.reply_cache.flush()
        self.txn.put(keys.CLUSTER, records.encode_cluster(self.cluster))
