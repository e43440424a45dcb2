"""A lease in a fair queue costs the same with any number of waiting messages and of groups."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    Ack,
    Command,
    DefineQueueWithOptions,
    Enqueue,
    EnqueuePart,
    Lease,
    QueueSettings,
    Slots,
)
from raftq.queues.machine import Machine
from raftq.replication.commands import SetVersion
from raftq.replication.state_machine import Meta
from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay
from tests.queues.conftest import QUEUE
from tests.storage.data_folders import save

pytestmark = pytest.mark.slow

AT_ONCE = 1_000


class Counting(Overlay):
    """Counts what it reads and writes. A scan counts once for each key, and also for the end."""

    operations = 0

    def get(self, key: bytes) -> bytes | None:
        self.operations += 1
        return super().get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.operations += 1
        super().put(key, value)

    def delete(self, key: bytes) -> None:
        self.operations += 1
        super().delete(key)

    def _first(self, low: bytes, high: bytes) -> bytes | None:
        self.operations += 1
        return super()._first(low, high)

    def _last(self, low: bytes, high: bytes) -> bytes | None:
        self.operations += 1
        return super()._last(low, high)


def operations_of_leases(folder: Path, count: int, group_of: Callable[[int], bytes]) -> list[int]:
    """Return how many operations leases and acks need in a queue with `count` messages."""
    database = Database(folder)
    overlay = Counting(database)
    machine, index = Machine(overlay), 0

    def do(command: Command) -> Any:
        nonlocal index
        index += 1
        meta = Meta(index, 0, 1, index, index)
        reply, _ = machine.run(meta, command)
        machine.end_entry(meta)
        return reply

    do(SetVersion(versions.VERSION_MAX))
    do(DefineQueueWithOptions(QUEUE, QueueSettings(), options={"fair": 1}))
    for first in range(0, count, AT_ONCE):
        messages = [message_format.pack_message(b"1", group=group_of(at)) for at in range(first, first + AT_ONCE)]
        do(Enqueue(QUEUE, [EnqueuePart(0, None, message_format.pack(messages))]))
    save(database, overlay.begin_flush().items())
    overlay.end_flush()
    found = []
    for most in (1, 1, 10, 100):
        before = overlay.operations
        leased = do(Lease(QUEUE, most))
        assert sum(one.count for one in leased.ranges) == most
        do(Ack(QUEUE, leased.queue_number, [Slots(leased.lease_id, list(range(most)))]))
        found.append(overlay.operations - before)
    overlay.close()
    database.close()
    return found


@pytest.mark.parametrize(
    ("few", "many", "group_of"),
    [
        pytest.param(4_000, 100_000, lambda at: b"%06d" % at, id="100,000 groups"),
        pytest.param(4_000, 1_000_000, lambda _: b"acme", id="1,000,000 messages of one group"),
    ],
)
def test_a_lease_costs_the_same_however_many_wait(
    tmp_path: Path, few: int, many: int, group_of: Callable[[int], bytes]
) -> None:
    expected = operations_of_leases(tmp_path / "few", few, group_of)
    assert operations_of_leases(tmp_path / "many", many, group_of) == pytest.approx(expected, abs=2)
