"""With large bodies, each step of `test_scaling`, each scan and each copy reads and holds a bounded number of bytes.

The bodies and the limits are both divided by 32. `RAFTQ_BYTES_DIVISOR=1 pytest -s` prints the counts for 1 MiB.
"""

import os
import tracemalloc
from collections import deque

import pytest
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.queues import message_format, versions
from raftq.queues.blocks import OUTLINE
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.replies import Leased, Refused
from raftq.replication.commands import SetVersion
from raftq.storage.memory_transaction import MemoryTxn
from tests import machine_version
from tests.queues.conftest import QUEUE
from tests.queues.scaling_helpers import KINDS, OTHER, STEPS, Scene
from tests.queues.swarm import limits

pytestmark = pytest.mark.sweep

DIVISOR = int(os.environ.get("RAFTQ_BYTES_DIVISOR", "32"))
BODY = bytes((1 << 20) // DIVISOR)
COUNT = 80
#: In bodies. A step may move 16 MiB, and holds their copies and the cache of bodies.
READ_MAX, HELD_MAX = 40, 45
SCALED = (
    *("blocks.OUTLINED_BYTES", "blocks._BODIES_BYTES_MAX", "blocks._CACHE_BYTES_MAX", "blocks._LARGE_BYTES"),
    *("expiry.READ_BYTES_MAX", "expiry.READ_BYTES_PER_UNIT", "groups.fair_queues.MAIN_LIST_BYTES"),
    *("queue_moves.STEP_BYTES_MAX", "redrives.SCANNED_BYTES_MAX", "retries.MOVED_BYTES_MAX"),
)


@pytest.fixture(autouse=True, scope="module")
def _scaled_limits():
    modules = limits.constants()
    with limits.shrunk({name: getattr(modules[name], name.rpartition(".")[2]) // DIVISOR for name in SCALED}):
        yield


class CopyingTxn(MemoryTxn):
    """Returns copies of its values, as LMDB does, and counts their bytes."""

    read_bytes = 0

    def get(self, key):
        value = super().get(key)
        self.read_bytes += len(value or b"")
        return value and bytes(memoryview(value))

    def scan(self, low, high, *, reverse=False):
        return ((key, self.get(key)) for key in self.keys(low, high, reverse=reverse))


class LargeScene(Scene):
    """Gives a large body and a block of its own to each message that it enqueues."""

    def __init__(self, kind, version=c.VERSION_MAX):
        super().__init__(kind, COUNT)
        self.txn = CopyingTxn()
        self.restart()
        self.index = machine_version.start(self.machine, version, self.lease_ms, self.wall_ms)
        self.start()

    def do(self, command):
        if isinstance(command, c.Enqueue):
            command = replace(command, parts=[large for part in command.parts for large in self._enlarged(part)])
        return super().do(command)

    @staticmethod
    def _enlarged(part):
        for at, group in enumerate(map(message_format.group_of, message_format.unpack(part.blob))):
            yield replace(
                part,
                blob=message_format.pack([message_format.pack_message(BODY, group=group)]),
                dedup_ids=part.dedup_ids and [part.dedup_ids[at]],
                replace_keys=part.replace_keys and [part.replace_keys[at]],
            )

    def leased(self, options=None):
        """One lease has at most 8 MiB, but a request may settle the messages of many leases."""
        self.do(c.EnqueueWithOptions(QUEUE, [self.part()], options=options or []))
        found = [self.do(c.LeaseGroups(QUEUE, 8, 1_000)) for _ in range(COUNT // 8)]
        return QUEUE, found[0].queue_number, [c.Slots(leased.lease_id, list(range(8))) for leased in found]

    def run(self, command):
        if isinstance(command, c.Lease):
            command = replace(command, max_bytes=command.max_bytes // DIVISOR)
        meta = self.next_meta()
        reply, _ = self.machine.run(meta, command)
        assert not isinstance(reply, Refused) or reply.reason == "too_large", reply
        if isinstance(reply, Leased):
            assert all(body == BODY for body in self.bodies(reply))
        self.machine.end_entry(meta)

    def cost(self, action):
        """Return how many bodies the action reads, and how many it holds at once, beginning with empty caches."""
        self.restart()
        self.txn.read_bytes = 0
        tracemalloc.start()
        try:
            action()
            read, held = self.txn.read_bytes / len(BODY), tracemalloc.get_traced_memory()[1] / len(BODY)
        finally:
            tracemalloc.stop()
        print(f" reads {read:.1f} bodies, holds {held:.1f}")
        return read, held


def after(command):
    """Return the step that continues the work which a command starts in a full queue."""
    return lambda scene: scene.fill() and scene.do(command) and replace(scene.later(), limit=1_000)


def delays(scene):
    scene.do(c.Enqueue(QUEUE, [replace(scene.part(), delay_ms=1_000)]))
    return scene.later()


def acks_in_a_transaction(scene):
    queue, number, leases = scene.leased()
    return c.Transact("default", [c.Ack(queue, number, [slots]) for slots in leases])


TIMERS = {
    "delays": delays,
    "expired lease": STEPS["expired lease"],
    "expiration": STEPS["expiration"],
    "check of held ids": lambda scene: scene.fill(dedup_ids=scene.names(PREFIXES["done"])) and scene.later(),
    "retention": after(c.DefineQueue(QUEUE, c.QueueSettings(retention_ms=1), only=["retention_ms"])),
    "becoming fair": after(c.DefineQueueWithOptions(QUEUE, c.QueueSettings(), only=[], options={"fair": 1})),
    "redrive": after(c.Redrive(QUEUE, OTHER)),
    "purge": after(c.PurgeQueue(QUEUE)),
}
ALL_STEPS = {
    **STEPS,
    **TIMERS,
    "acks in a transaction": acks_in_a_transaction,
    "first lease": lambda scene: scene.do(c.Enqueue(QUEUE, [scene.part()])) and c.Lease(QUEUE, COUNT),
    "auto-ack": lambda scene: scene.fill() and c.Lease(QUEUE, COUNT, settle=True),
    "move": lambda scene: scene.do(c.Enqueue(QUEUE, [scene.part()])) and c.MoveMessages(QUEUE, OTHER),
}
READS = {
    "queue": lambda view: view.queue(QUEUE),
    "ready page": lambda view: view.peek(QUEUE, "ready", COUNT),
    "delayed page": lambda view: view.peek(QUEUE, "delayed", COUNT),
    "leased page": lambda view: view.peek(QUEUE, "leased", COUNT),
    "page in any state": lambda view: view.peek(QUEUE, "any", COUNT),
    "groups": lambda view: view.groups(QUEUE, COUNT),
    "age of a group": lambda view: view.oldest_of_group(QUEUE, "missing"),
    "size of the next lease": lambda view: view.lookahead(QUEUE).size(COUNT, COUNT, 8 << 20),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("step", ALL_STEPS)
def test_a_step_reads_and_holds_few_large_bodies(kind, step):
    scene = LargeScene(kind)
    command = ALL_STEPS[step](scene)
    read, held = scene.cost(lambda: scene.run(command))
    assert read <= READ_MAX
    assert held <= HELD_MAX


@pytest.mark.parametrize("step", ALL_STEPS)
def test_a_step_of_an_earlier_version_holds_few_large_bodies(step):
    scene = LargeScene("fair", versions.OUTLINES - 1)
    command = ALL_STEPS[step](scene)
    assert scene.cost(lambda: scene.run(command))[1] <= HELD_MAX
    assert scene.keys(OUTLINE) == []


@pytest.mark.parametrize("kind", ["plain", "grouped and fair"])
@pytest.mark.parametrize("step", TIMERS)
def test_timers_read_few_of_the_large_bodies_that_an_earlier_version_stored(kind, step):
    scene = LargeScene(kind, versions.OUTLINES - 1)
    command = TIMERS[step](scene)
    scene.run(SetVersion(c.VERSION_MAX))
    assert scene.cost(lambda: scene.run(command))[0] < 0.7 * COUNT


@pytest.mark.parametrize("kind", KINDS)
def test_scans_read_few_large_bodies_and_a_copy_reads_each_once(kind):
    scene = LargeScene(kind)
    scene.leased()
    scene.do(c.Enqueue(QUEUE, [scene.part(), replace(scene.part(), delay_ms=1_000)]))
    for name, scan in READS.items():
        assert scene.cost(lambda scan=scan: scan(scene.machine.view()))[0] <= 10, name
    read, held = scene.cost(lambda: deque(scene.machine.view().copy(QUEUE, scene.wall_ms).messages, 0))
    assert 3 * COUNT <= read <= 3.3 * COUNT
    assert held <= HELD_MAX


def test_a_fair_queue_sorts_full_blocks_of_smaller_messages_before_they_pile_up():
    scene = LargeScene("fair")
    messages = [message_format.pack_message(BODY[: len(BODY) // 4], group=b"g%d" % at) for at in range(4)]
    for _ in range(COUNT):
        scene.run(c.Enqueue(QUEUE, [c.EnqueuePart(0, None, message_format.pack(messages))]))
    assert scene.cost(lambda: scene.lease(1))[0] <= 10
