from functools import cache

from raftq.node.offline import restore
from raftq.replication.network.wire import Recovery
from tests.cli.restore_queue_helpers import BACKUP


@cache
def _old_cluster_id() -> str:
    return restore.verify_backup(BACKUP).cluster_id


def recovery(last_entry_ms: int, point_ms: int) -> Recovery:
    old = _old_cluster_id()
    return Recovery(
        cluster_id="c1", old_cluster_id=old, node="n1", at_ms=point_ms, point_ms=point_ms, last_entry_ms=last_entry_ms
    )
