"""A node's part in replacing outdated data, beside which a new copy does not fit (`replication.reseed.outdated_node`).

Invariant: an excluded node deletes its files only if it has asked for that, which it has then recorded in a file, and
only if the copy fits afterwards. Any other excluded node exits, and keeps its files.
"""

import asyncio
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftq.node.settings.config import Config
from raftq.replication.disk_space import kept_free_bytes
from raftq.replication.network.wire import ReseedRequest
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.reseed.conditions import OUTDATED
from raftq.storage import damaged_files, hole_punching, reseed_marker
from raftq.storage.fsync import replace_file
from raftq.storage.log import SEGMENT_BYTES

#: A request stays recorded for this many steps of a second after the last one, while the node follows a leader. By
#: then, the node would have learned of a change that the request has caused.
_RECORDED_STEPS: Final = 60


def asked_for_bytes(folder: Path) -> int | None:
    """Return the size of the copy for which the node has asked to replace its data, or None if it has not asked."""
    with suppress(OSError, ValueError):
        return int((folder / damaged_files.OUTDATED_FILE).read_text())
    return None


def spare_bytes(config: Config) -> int:
    """Return the size of the largest copy that fits once the node's data is deleted. Raises OSError."""
    room = shutil.disk_usage(config.data).free + damaged_files.data_bytes(config.data)
    room -= kept_free_bytes(config.disk_reserve_bytes) + SEGMENT_BYTES  # the empty folder gets a new log
    return room if hole_punching.can_punch(config.data) else room // 2


class OutdatedRequests:
    def __init__(self, config: Config, replica: RaftReplica[Any]) -> None:
        self._config = config
        self._replica = replica
        self._recorded_bytes = asked_for_bytes(config.data)
        self._quiet_steps = 0

    async def step(self) -> None:
        """Ask the leader while a snapshot does not fit. Call this each second. Raises OSError."""
        config = self._config
        replica = self._replica
        # A node without entries has nothing to delete.
        if (size := replica.refused_snapshot_bytes()) is None or replica.status().last_index == FIRST_INDEX:
            if self._recorded_bytes is not None:
                self._forget_request()
            return
        self._quiet_steps = 0
        if config.reseed_damaged == "auto" and size != self._recorded_bytes:
            with suppress(OSError):  # the disk is full, so only an operator can help
                await asyncio.to_thread(replace_file, config.data / damaged_files.OUTDATED_FILE, b"%d\n" % size)
                self._recorded_bytes = size
        marker = reseed_marker.read(config.data)
        spare = await asyncio.to_thread(spare_bytes, config)
        # The leader judges by the present size. An excluded node would wait forever if the recorded one did not fit.
        fits = self._recorded_bytes is not None and self._recorded_bytes <= spare
        request = ReseedRequest(
            OUTDATED,
            spare_bytes=spare,
            reseeded_seconds_ago=time.time() - marker.started_ms / 1000 if marker and marker.started_ms else None,
            # A standby's data may be the only copy outside a site, so an operator decides when to do without it.
            automatic=config.reseed_damaged == "auto" and fits and not replica.is_standby,
        )
        replica.outdated.ask(request)

    def _forget_request(self) -> None:
        is_member = self._replica.status().ready and self._replica.has_rejoined()
        self._quiet_steps = self._quiet_steps + 1 if is_member else 0
        if self._quiet_steps >= _RECORDED_STEPS:
            (self._config.data / damaged_files.OUTDATED_FILE).unlink(missing_ok=True)
            self._recorded_bytes = None
