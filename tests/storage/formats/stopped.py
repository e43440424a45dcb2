"""Record data folders whose log makes 0.4.0 raise at each start.

Run `PYTHON -m tests.storage.formats.stopped FOLDER` with the Python of an installation of 0.4.0. Each story ends in an
exception of the state machine. `tests/node/test_upgrade_after_crash_loop.py` starts today's code on the
folders, which `stopped.tar.xz` contains. A recorded folder is never created again.
"""

import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import lmdb
import msgspec

from raftq.node import identity
from raftq.queues import commands as c
from raftq.queues import message_format
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.commands import SetVersion
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.environment import Environment

JOBS = "default/jobs"
#: More groups than the command that changes a limit reaches.
GROUPS = 520


class Node:
    def __init__(self, folder: Path) -> None:
        self.environment, self.ahead_seconds = Environment(folder), 0
        self.failed = asyncio.get_running_loop().create_future()
        owner, address = identity.record_start(self.environment, "c1", "n1"), "127.0.0.1:27701"
        config = ReplicaConfig(
            node_id="n1",
            cluster_id="c1",
            node_uuid=owner.node_uuid,
            boot=owner.boot,
            members={"n1": address},
            peer_listen="127.0.0.1:0",
            peer_address=address,
            api_url="http://127.0.0.1:7701",
            version="0.4.0",
            disk_reserve_bytes=0,
        )
        begun = time.time() - 7 * 86_400  # so that the log's clock is never ahead of a later one
        clocks = Dependencies(wall=lambda: begun + self.ahead_seconds)
        self.replica = RaftReplica(
            config, self.environment, QueueMachine, on_fatal=self.failed.set_result, dependencies=clocks
        )

    async def do(self, command: c.Command) -> Any:
        return (await self.replica.propose(command)).reply

    async def at_once(self, *commands: c.Command) -> None:
        """Propose the commands before the leader can propose a step between them."""
        await asyncio.gather(*[self.replica.propose(command) for command in commands], return_exceptions=True)


Story = Callable[[Node], Awaitable[None]]


def _part(count: int) -> c.EnqueuePart:
    """Return messages with the bodies 0, 1, ..., each in a group of its own."""
    return c.EnqueuePart(
        0,
        None,
        message_format.pack([message_format.pack_message(b"%d" % at, group=b"%03d" % at) for at in range(count)]),
    )


async def surplus_turn(node: Node) -> None:
    """The last group is emptied before a changed limit reaches it. Then a lease reaches its turn."""
    await node.do(c.DefineQueueWithOptions(JOBS, c.QueueSettings(max_leased_per_group=1), options={"fair": 1}))
    enqueued = await node.do(c.Enqueue(JOBS, [_part(GROUPS)]))
    await node.at_once(
        c.DefineQueue(JOBS, c.QueueSettings(max_leased_per_group=2)),
        c.DeleteMessage(JOBS, enqueued.queue_number, 0, GROUPS),
        c.Expire(),
    )
    await node.at_once(c.Lease(JOBS, 1_000, lease_ms=1))


async def missing_count(node: Node) -> None:
    """A step removes one of two counts of a failed batch's dead letters. Then one of those dead letters is deleted."""
    await node.do(c.CreateBatch("default/import", [], 1_000, 0))
    option = c.AppliedOption(msgspec.Raw(c.encode(c.InBatch("default/import"))))
    await node.do(c.EnqueueWithOptions(JOBS, [_part(5)], options=[option]))
    for queue, count in (("default/dead1", 2), ("default/dead2", 1)):
        await node.do(c.DefineQueue(JOBS, c.QueueSettings(dead_letter_queue=queue)))
        leased = await node.do(c.Lease(JOBS, count))
        await node.do(c.Reject(JOBS, leased.queue_number, [c.Slots(leased.lease_id, list(range(count)))]))
    node.ahead_seconds += 2
    await node.do(c.Expire())
    node.ahead_seconds += 86_401
    await node.at_once(c.Expire(2), c.DeleteMessage("default/dead1", leased.queue_number + 1, 0, 1))


async def run_until_stopped(story: Story, data: Path) -> BaseException:
    node = Node(data)
    await node.replica.start()
    while not node.replica.status().ready:
        await asyncio.sleep(0.01)
    await node.do(SetVersion(10))
    await story(node)
    error: BaseException = await asyncio.wait_for(node.failed, 10)
    await node.replica.stop()
    node.environment.close()
    return error


def record(story: Story, target: Path) -> None:
    target.mkdir()
    with tempfile.TemporaryDirectory(prefix="raftq-stopped-") as temporary:
        data = Path(temporary) / "n1"
        print(f"{target}: stopped by {asyncio.run(run_until_stopped(story, data))!r}")
        with lmdb.open(str(data), readonly=True, max_dbs=3) as tables:
            tables.copy(str(target), compact=True)
        shutil.copytree(data / "log.1", target / "log.1")
    segment = max(target.rglob("*.wal"))
    segment.write_bytes(segment.read_bytes().rstrip(b"\0"))  # the test adds the zeros again


if __name__ == "__main__":
    for each in (surplus_turn, missing_count):
        record(each, Path(sys.argv[1]) / each.__name__)
