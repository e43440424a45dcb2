from raftq.node.offline import restore
from raftq.queues import commands
from raftq.queues.commands import Enqueue, EnqueuePart, Expire
from raftq.replication import entries
from raftq.replication.entries import Clocks
from tests.queues.conftest import QUEUE, Driver, blob

Id = tuple[int, int, int]


def copied(source: Driver) -> Driver:
    copy = Driver()
    for key, value in source.txn.values.items():
        copy.txn.put(key, value)
    copy.index, copy.lease_ms, copy.wall_ms = source.index, source.lease_ms, source.wall_ms
    copy.restart()
    return copy


def restored(backup: Driver, after_ms: int) -> Driver:
    """Return a cluster that starts this long after the backup. The entry of the restore has the time of the backup."""
    cluster = copied(backup)
    _, encoded = entries.decode(restore.incarnation_entry(Clocks(backup.lease_ms, backup.wall_ms), 0), 1)
    cluster.together(*map(commands.decode, encoded))
    cluster.restart()
    cluster.wall_ms += after_ms
    return cluster


def send(cluster: Driver, queue: str = QUEUE) -> list[Id]:
    return [one[:3] for one in cluster.do(Enqueue(queue, [EnqueuePart(0, 0, blob(b"1", b"2"))])).messages()]


def pass_ms(driver: Driver, ms: int) -> None:
    driver.lease_ms += ms
    driver.wall_ms += ms
    while driver.do(Expire()).more:
        pass
    driver.restart()
