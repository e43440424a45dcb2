"""What a running node does for re-seeding: it completes and reports a re-seed, deletes the old files when they are due,
keeps `member_file` current, and gives up data that is outdated, or to which only this node cannot apply an entry.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec
import structlog

from raftq.api.http.response_schemas import Action
from raftq.node.identity import Identity
from raftq.node.reseed import member_file
from raftq.node.reseed.outdated import OutdatedRequests
from raftq.node.settings.config import Config
from raftq.replication.network.wire import ReseedRequest
from raftq.replication.raft.metadata_keys import MEMBERSHIP
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import Status
from raftq.replication.reseed import conditions
from raftq.storage import damaged_files, reseed_marker
from raftq.storage.damaged_files import KeptFiles
from raftq.storage.errors import StorageError, TablesDiffer

KEEP_SECONDS: Final = 7 * 24 * 3600
#: A node must be halted alone for this long before it counts as damaged. By then, the other nodes have either failed
#: at the same entry or passed it, and the leader has had this node try again.
HALTED_ALONE_SECONDS: Final = 15.0
_STEP_SECONDS: Final = 1.0

_log = structlog.get_logger("raftq.node")


class ReseedUpkeep:
    def __init__(
        self,
        config: Config,
        identity: Identity,
        replica: RaftReplica[Any],
        add_activity: Callable[[Action], None],
        wall: Callable[[], float] = time.time,
    ) -> None:
        self._config = config
        self._identity = identity
        self._replica = replica
        self._add_activity = add_activity
        self._wall = wall
        self._folder = config.data
        self._marker = reseed_marker.read(self._folder)
        self._kept = {files: files.disk_bytes() for files in damaged_files.kept(self._folder)}
        self._halted_alone_steps = 0
        #: The leader's applied index when this node was first seen halted alone, or None if it is not.
        self._leader_index: int | None = None
        self._last_error = ""
        self._outdated = OutdatedRequests(config, replica)
        replica.reseeds.on_approved = self._on_approved
        if config.reseed_damaged == "auto":
            # The leader judges by its own tables, which may take somewhat more pages.
            replica.keep_vote_while(lambda: self._obstacle(replica.environment.tables_bytes() * 9 // 8))
        # Write the copy before any peer sees the new start counter. A single node cannot be re-seeded, and needs none.
        self._addresses = _addresses(replica.status())
        if len(self._addresses) != 1 or (self._folder / member_file.FILE_NAME).exists():
            self._write_member_file()

    @property
    def reseeded_seconds(self) -> float:
        """Unix time at which this node last gave up its data, or 0."""
        return self._marker.started_ms / 1000 if self._marker else 0.0

    @property
    def kept_bytes(self) -> int:
        return sum(self._kept.values())

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_STEP_SECONDS)
            try:
                await self.step()
            except OSError as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    _log.warning("cannot update the files of a re-seed", reason=self._last_error)
            except StorageError as error:
                self._replica.fail(error)

    async def step(self) -> None:
        """Raises OSError and StorageError."""
        status = self._replica.status()
        if status.has_lost_files:
            return  # a re-seed would close what may be the only copy
        self._check_halt(status)
        await self._outdated.step()
        if (addresses := _addresses(status)) != self._addresses:
            self._addresses = addresses
            await asyncio.to_thread(self._write_member_file)
        if self._marker is not None and self._marker.step != "done":
            await self._complete(self._marker, status)
        else:
            await self._remove_due_files()

    def _write_member_file(self) -> None:
        member_file.write(self._folder, member_file.Member(self._identity, self._addresses))

    async def _complete(self, marker: reseed_marker.Marker, status: Status) -> None:
        # Without members on disk, a start without `join` would take them from the settings, as for a new cluster.
        if not self._replica.has_rejoined() or self._replica.environment.value(MEMBERSHIP) is None:
            return
        done = msgspec.structs.replace(marker, step="done")
        await asyncio.to_thread(reseed_marker.write, self._folder, done)
        self._marker = done
        if marker.started_ms:
            role = "is a standby" if self._replica.is_standby else "votes"
            _log.info(f"re-seeded: this node has copied the data, and {role} again", index=status.applied_index)
            self._record("re-seeded", status.node_id, {"damage": marker.detail})

    async def _remove_due_files(self) -> None:
        for files in list(self._kept):
            if not files.path.exists():
                del self._kept[files]
            elif reason := self._why_remove(files):
                await asyncio.to_thread(damaged_files.remove, files)
                size = self._kept.pop(files)
                _log.warning("deleted the old files of a re-seed", path=str(files.path), bytes=size, reason=reason)
                self._record("old files deleted", self._config.node_id, {"reason": reason})

    def _why_remove(self, files: KeptFiles) -> str:
        if self._wall() - files.moved_ms / 1000 >= KEEP_SECONDS:
            return "seven days have passed"
        # Below the reserve of one node, the whole cluster refuses enqueues. The old files are not worth that.
        is_short = self._replica.environment.free_bytes() < 2 * self._config.disk_reserve_bytes
        return "the disk is almost full" if is_short else ""

    def _check_halt(self, status: Status) -> None:
        """Stop the replica as damaged if it has been halted alone for long enough, and a re-seed is possible."""
        if not (status.leader and conditions.is_halted_alone(status) and self._can_be_reseeded()):
            self._leader_index = None
        elif self._leader_index is None:
            self._leader_index = self._replica.reported_applied_index(status.leader)
        # The leader may have passed the entry by a `Void`, in entries or a snapshot that this node is still receiving.
        is_due = self._leader_index is not None and status.commit_index >= self._leader_index
        self._halted_alone_steps = self._halted_alone_steps + 1 if is_due else 0
        if self._halted_alone_steps * _STEP_SECONDS >= HALTED_ALONE_SECONDS:
            halt = status.halt
            assert halt is not None
            text = f"entry {halt.index} raises {halt.error} only on this node, although all run the same release"
            self._replica.fail(TablesDiffer(text))

    def _can_be_reseeded(self) -> bool:
        """A halted node still votes, so it is better left running if the leader would keep it waiting."""
        return self._config.reseed_damaged == "auto" and not self._obstacle(self._replica.environment.used_bytes())

    def _obstacle(self, data_bytes: int) -> str:
        spare_bytes = self._replica.environment.free_bytes() - self._config.disk_reserve_bytes
        return conditions.machine_obstacle(spare_bytes, data_bytes, self._wall() - self.reseeded_seconds)

    def _on_approved(self, node: str, request: ReseedRequest) -> None:
        self._record("re-seed started", node, {"cause": request.cause})

    def _record(self, action: str, node: str, changes: dict[str, Any]) -> None:
        self._add_activity(Action(self._replica.wall_ms(), "raftq", None, action, "node", None, node, changes))


def _addresses(status: Status) -> dict[str, str]:
    return {peer.id: peer.peer_address for peer in status.peers}
