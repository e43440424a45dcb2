"""The control of the power-cut test: three stock pysyncobj nodes with a `ReplQueue`, a journal file and a dump file.

`python -m tests.power.stock_queue FOLDER PORT COUNT` puts COUNT items, waits for each acknowledgement, prints the size
of the queue, and exits as if it were killed.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.batteries import ReplQueue

from raftq.common.free_ports import free_port_range
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from raftq.node.local.polling import wait_until
from tests.power.mount import Mount, sync

PUTS = 100


class Survivors(NamedTuple):
    """How many of the `PUTS` acknowledged items were in the queue."""

    after_kill: int
    after_power_cut: int


def survivors(folder: Path) -> Survivors:
    with Mount(folder) as mount:

        def put(count: int) -> int:
            arguments = [str(mount.point), str(free_port_range(3, PEER_PORT_OFFSET)), str(count)]
            command = [sys.executable, "-m", __spec__.name, *arguments]
            return int(subprocess.check_output(command, cwd=Path(__file__).parents[2]))

        mount.mount()
        # The kernel would write old data back by itself, so the files and their first item are on disk.
        old = put(1)
        for path in *mount.point.iterdir(), mount.point:
            sync(path)
        assert put(PUTS) == old + PUTS
        after_kill = put(0) - old
        mount.lose_unsynced()
        return Survivors(after_kill, put(0) - old)


def main(folder: str, port: str, count: str) -> None:
    addresses = [f"127.0.0.1:{int(port) + index}" for index in range(3)]
    queues, nodes = [ReplQueue() for _ in addresses], []
    for index, address in enumerate(addresses):
        # Only the first node starts elections, so that a slow machine keeps its leader.
        timeout = 3600 if index else 1
        settings = SyncObjConf(
            journalFile=f"{folder}/{index}.journal",
            fullDumpFile=f"{folder}/{index}.dump",
            raftMinTimeout=timeout,
            raftMaxTimeout=2 * timeout,
            connectionTimeout=7200,
            connectionRetryTime=0.1,
        )
        nodes.append(SyncObj(address, set(addresses) - {address}, settings, consumers=[queues[index]]))
    wait_until(lambda: all(node.isReady() for node in nodes), 60, "the nodes to be ready")
    acknowledged = []
    for item in range(int(count)):
        queues[0].put(item, callback=lambda is_stored, _error: acknowledged.append(is_stored))
    wait_until(lambda: acknowledged == [True] * int(count), 60, "the acknowledgements")
    # A replicated call returns only after all earlier entries are applied, also those of the journal.
    applied = []
    nodes[0].setCodeVersion(0, lambda _result, error: applied.append(error))
    wait_until(lambda: applied == [0], 60, "the journal to be applied")
    print(queues[0].qsize(), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
