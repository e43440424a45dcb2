from collections.abc import Callable
from typing import Any

import msgspec

from raftq.queues import message_format, records
from raftq.queues.commands import (
    Ack,
    AppliedOption,
    Command,
    DefineQueueWithOptions,
    Enqueue,
    EnqueuePart,
    EnqueueWithOptions,
    Expire,
    Extend,
    ExtendAndReport,
    FollowUp,
    InBatch,
    Lease,
    LeaseGroups,
    ManageMessages,
    MessageOption,
    Nack,
    NackToTail,
    QueueSettings,
    Reject,
    Slots,
    Transact,
)
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver, blob

OTHER = "default/other"
CHAIN = InBatch(None, [FollowUp(OTHER, EnqueuePart(0, None, blob(b"1")))])
#: Kind of queue -> `max_leased_per_group`, options, and whether all messages have the same group key.
KINDS: dict[str, tuple[int | None, dict[str, int | None], bool]] = {
    "plain": (None, {"result_ms": 60_000}, False),
    "fair": (None, {"fair": 1, "result_ms": 60_000}, False),
    "fair with one group": (None, {"fair": 1}, True),
    "grouped and fair": (1, {"fair": 1}, False),
    "one group": (1, {}, True),
}


class Scene(Driver):
    """A queue, and requests with `size` messages. It does not audit the tables, which would take most of the time."""

    def __init__(self, kind: str, size: int) -> None:
        super().__init__()
        self.size = size
        self.limit, self.options, self.one_group = KINDS[kind]

    def start(self) -> Scene:
        self.do(DefineQueueWithOptions(OTHER, QueueSettings()))
        settings = QueueSettings(max_leased_per_group=self.limit, dead_letter_queue=OTHER)
        self.do(DefineQueueWithOptions(QUEUE, settings, options=self.options))
        return self

    def do(self, command: Command) -> Any:
        meta = self.next_meta()
        reply, _ = self.machine.run(meta, command)
        self.machine.end_entry(meta)
        assert not isinstance(reply, Refused), reply
        return reply

    def part(self, **fields: Any) -> EnqueuePart:
        groups = [b"g" if self.one_group else b"g%d" % at for at in range(self.size)]
        return EnqueuePart(
            0, None, message_format.pack([message_format.pack_message(b"1", group=group) for group in groups]), **fields
        )

    def names(self, prefix: str = "") -> list[str]:
        return [f"{prefix}{at}" for at in range(self.size)]

    def fill(self, options: list[AppliedOption] | None = None, **fields: Any) -> list[tuple[int, int, int]]:
        """Enqueue messages, and lease one, so that a fair queue arranges them. Return the positions of the others."""
        reply = self.do(EnqueueWithOptions(QUEUE, [self.part(**fields)], options=options or []))
        self.lease(1, 3_600_000)
        return [message[:3] for message in reply.messages()][1:]

    def leased(self, options: list[AppliedOption] | None = None) -> tuple[str, int, list[Slots]]:
        """Enqueue messages and lease them. Return the arguments of a command that settles all."""
        self.do(EnqueueWithOptions(QUEUE, [self.part()], options=options or []))
        leased = self.do(LeaseGroups(QUEUE, self.size, 1_000))
        return QUEUE, leased.queue_number, [Slots(leased.lease_id, list(range(self.size)))]

    def later(self) -> Expire:
        self.lease_ms += 60_000
        self.wall_ms += 60_000
        return Expire(100 * self.size)


def chosen(option: MessageOption, positions: list[int] | None = None) -> AppliedOption:
    return AppliedOption(msgspec.Raw(records.encode(option)), positions)


def again(scene: Scene, **fields: Any) -> Command:
    scene.fill(**fields)
    return Enqueue(QUEUE, [scene.part(**fields)])


def expiring(scene: Scene) -> Command:
    """Each message has an end of its own, and the last one expires first."""
    scene.fill([chosen(Expires(scene.size - at), [at]) for at in range(scene.size)])
    return scene.later()


def one_by_one(scene: Scene) -> Command:
    queue, number, [named] = scene.leased()
    return Transact("default", [Ack(queue, number, [Slots(named.lease_id, [slot])]) for slot in named.slots])


def returned(scene: Scene) -> Command:
    scene.do(NackToTail(*scene.leased(), delay_ms=0))
    return LeaseGroups(QUEUE, scene.size)


STEPS: dict[str, Callable[[Scene], Any]] = {
    "enqueue with held ids": lambda scene: again(scene, dedup_ids=scene.names(PREFIXES["leased"])),
    "enqueue with replace keys": lambda scene: again(scene, replace_keys=scene.names()),
    "delete": lambda scene: ManageMessages(QUEUE, "delete", scene.fill()),
    "delete backwards": lambda scene: ManageMessages(QUEUE, "delete", scene.fill()[::-1]),
    "redrive by ids": lambda scene: ManageMessages(QUEUE, "redrive", scene.fill(), OTHER),
    "expiration": expiring,
    "lease": lambda scene: scene.fill() and Lease(QUEUE, scene.size),
    "lease of returned messages": returned,
    "ack": lambda scene: Ack(*scene.leased()),
    "ack with then": lambda scene: Ack(*scene.leased([chosen(CHAIN)])),
    "acks in a transaction": one_by_one,
    "nack": lambda scene: Nack(*scene.leased(), delay_ms=0),
    "reject": lambda scene: Reject(*scene.leased()),
    "extend": lambda scene: Extend(*scene.leased(), 5_000),
    "report": lambda scene: ExtendAndReport(*scene.leased(), 5_000, progress=b"1"),
    "expired lease": lambda scene: scene.leased() and scene.later(),
}
