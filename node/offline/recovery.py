"""Forced recovery: turns one surviving data folder into a single-node cluster after a majority of nodes was lost
permanently.

Recovery commits every entry in that folder, even entries that were never committed, and loses everything that the
folder lacks. So an operator must compare the surviving folders (`inspect_folder`) and choose one.

Invariant: the cluster gets a new id, the folder gets a new uuid, and this node is the only member. So no lost node can
come back with conflicting data. Lease receipts from before the recovery can no longer ack or nack a message, and new
messages get no old id.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raftq.node import data_folders, identity, second_cluster
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.identity import Identity
from raftq.node.offline.restore import incarnation_entry, is_incarnation_entry
from raftq.node.old_site import records
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.network.wire import Recovery
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.raft.metadata_keys import EXCLUDED, MEMBERSHIP, RECOVERY_POINT, ROSTER, decode_clocks
from raftq.replication.standby import recovery_point
from raftq.storage import damage_record
from raftq.storage.data_folder_reader import FolderReader
from raftq.storage.database import from_u64, u64
from raftq.storage.errors import EnvironmentDamaged, commit_failure
from raftq.storage.format1_migration import Format1Log
from raftq.storage.log_reader import LogReader

#: Maximum total size and number of log entries that are read at once.
_READ_BYTES = 1 << 22
_READ_ENTRIES = 1 << 12


class FolderSummary(NamedTuple):
    """The Raft state of a data folder, as needed to choose a folder for recovery."""

    folder: Path
    identity: Identity
    term: int
    last_index: int
    last_term: int
    #: Highest log index that is known to be committed. Later entries may or may not be committed.
    committed_index: int
    #: Membership configuration at the end of the log. None means the initial members from the settings.
    configuration: Configuration | None
    #: The two timestamps of the last log entry that has any: the cluster's monotonic clock, which measures lease
    #: durations, and its wall clock.
    clocks: Clocks
    #: Unix time in milliseconds of the last change to the data. The log entry that a recovery or restore adds is
    #: ignored, unless the node has run since.
    changed_ms: int
    #: The same for the last change that is known to be committed. A deposed leader appends later entries while its
    #: successor already acknowledges others, so the time of such an entry says nothing about what the folder has.
    committed_ms: int
    #: Why the folder was permanently excluded from the cluster, or "" if it was not.
    exclusion: str
    #: True if the folder has founded its cluster a second time, and so has another history than the other folders.
    is_second_cluster: bool
    #: Description of the corruption that makes the rest of the log unreadable, or that the node has recorded.
    #: "" if there is none.
    damage: str
    #: File and offset of a torn (incomplete) record at the end of the log, which is ignored.
    torn: tuple[Path, int] | None
    is_standby: bool
    #: For a standby: the Unix time in milliseconds before which it has every acknowledged change, if it has any data.
    recovery_point_ms: int | None

    @property
    def last_log_position(self) -> tuple[int, int]:
        """(term, index) of the last log entry.

        By Raft's election rule, the folder with the highest value contains everything that is committed in any of the
        compared folders.
        """
        return self.last_term, self.last_index

    @property
    def unusable_reason(self) -> str:
        """Why the folder should not be used for recovery, or "" if it can be used.

        A `last_term` of 0 means that the folder is empty: its log has only the initial entry that every log begins
        with.
        """
        if self.exclusion:
            return self.exclusion
        if self.is_second_cluster:
            return "a second cluster"
        if self.damage:
            return "damaged"
        return "" if self.last_term else "empty"


def inspect_folder(folder: Path) -> FolderSummary:
    """Summarize the data folder of a stopped node, without changing it. Raises Fatal."""
    with data_folders.open_read_only(folder) as reader:
        return _summarize(reader)


def recover(
    folder: Path, cluster_id: str, peer_address: str | None, wall_ms: int, *, stops_old_site: bool = False
) -> FolderSummary:
    """Turn the folder into a new single-node cluster, and return a summary of its previous state.

    If this raises Fatal, nothing was changed.
    """
    summary = inspect_folder(folder)
    if summary.damage:
        raise Fatal(Exit.DAMAGED, summary.damage)
    if cluster_id == summary.identity.cluster_id and not summary.identity.boot:
        raise Fatal(Exit.USAGE, f"{folder} was already recovered or restored as {cluster_id}: start its node")
    if cluster_id == summary.identity.cluster_id:
        raise Fatal(Exit.USAGE, f"the cluster needs another id than {cluster_id}, which the lost nodes have")
    earlier = records.read_recoveries(folder, summary.identity.cluster_id)
    if any(cluster_id == item.old_cluster_id for item in earlier):
        raise Fatal(Exit.USAGE, f"the cluster needs another id than {cluster_id}, which it had before a recovery")
    record = Recovery(
        cluster_id=cluster_id,
        old_cluster_id=summary.identity.cluster_id,
        node=summary.identity.node_id,
        at_ms=wall_ms,
        point_ms=summary.recovery_point_ms or summary.committed_ms,
        last_entry_ms=summary.changed_ms,
        stops_old_site=stops_old_site,
        committed_ms=summary.committed_ms,
    )
    owner = identity.new(cluster_id, summary.identity.node_id)
    address = peer_address or _peer_address(summary)
    single_node = Configuration({owner.node_id: Member(address, uuid=owner.node_uuid)})
    term = max(summary.term, summary.last_term) + 1
    with data_folders.open_environment(folder) as environment:
        try:  # first, because the record counts only once the folder has the new cluster id
            records.write_recoveries(folder, [*earlier, record])
            records.forget_replacement(folder)
        except OSError as error:
            raise commit_failure(folder, error) from error
        environment.append(
            {identity.IDENTITY_KEY: identity.encode(owner), "term": u64(term), "vote": b"", ROSTER: b"", EXCLUDED: b""},
            [(term, CONFIGURATION + single_node.encode()), (term, incarnation_entry(summary.clocks, wall_ms))],
        )
    with suppress(OSError):  # the record no longer counts, because it names the old uuid
        (folder / second_cluster.FILE).unlink()
    return summary


def _peer_address(summary: FolderSummary) -> str:
    own = summary.configuration.members.get(summary.identity.node_id) if summary.configuration else None
    if own is None and not summary.last_term:
        raise Fatal(Exit.USAGE, f"{summary.folder} has no data: recover from another node, or restore a backup")
    if own is None:
        raise Fatal(Exit.USAGE, f"{summary.folder} does not contain the node's peer address: give --peer-address")
    return own.peer_address


def _summarize(reader: FolderReader) -> FolderSummary:
    owner = identity.load(reader)
    log = reader.log
    damage = reader.log.damage
    if damage is not None and (owner is None or log.last < log.first):
        raise damage
    if owner is None or not log.last:
        raise Fatal(Exit.USAGE, f"{reader.folder} is empty: its node has never been in a cluster")
    stored = reader.value(MEMBERSHIP)
    configuration = membership.decode_base(stored)[1] if stored else None
    clocks = applied_clocks = decode_clocks(reader.value("clocks"))
    changed_ms = committed_ms = clocks.wall_ms
    first = max(reader.applied() + 1, log.first)
    last_term = log.entries(log.last, 0, 1)[0][2]
    try:
        for index, command in enumerate(_commands(log, first), first):
            if command[:1] == CONFIGURATION:
                configuration = membership.decode(memoryview(command)[1:])
            elif command[:1] == REGULAR:
                clocks = entries.clocks(command, 1)
                if not is_incarnation_entry(command):
                    changed_ms = clocks.wall_ms
                    committed_ms = changed_ms if index <= log.committed else committed_ms
        damage_record.check(reader.folder)
    except EnvironmentDamaged as error:
        damage = damage or error
    own = configuration.members.get(owner.node_id) if configuration else None
    # A new standby that is still catching up may not have reached the entry that added it.
    is_standby = own.standby if own else RECOVERY_POINT in log.named
    return FolderSummary(
        folder=reader.folder,
        identity=owner,
        term=max(from_u64(log.named.get("term") or u64(0)), last_term),
        last_index=log.last,
        last_term=last_term,
        committed_index=log.committed,
        configuration=configuration,
        clocks=clocks,
        changed_ms=changed_ms,
        committed_ms=committed_ms,
        exclusion=log.named.get(EXCLUDED, b"").decode(),
        is_second_cluster=bool(second_cluster.verdict(reader.folder, owner.node_uuid)),
        damage=str(damage or ""),
        torn=log.torn,
        is_standby=is_standby,
        recovery_point_ms=recovery_point.stored_ms(log.named, applied_clocks) if is_standby else None,
    )


def summarize_tables(reader: FolderReader, owner: Identity, damage: str) -> FolderSummary:
    """Summarize a folder as if its log ended with the last entry that its tables include."""
    stored = reader.value(MEMBERSHIP)
    clocks = decode_clocks(reader.value("clocks"))
    term = from_u64(reader.value("applied_term") or u64(0))
    return FolderSummary(
        folder=reader.folder,
        identity=owner,
        term=term,
        last_index=reader.applied(),
        last_term=term,
        committed_index=reader.applied(),
        configuration=membership.decode_base(stored)[1] if stored else None,
        clocks=clocks,
        changed_ms=clocks.wall_ms,
        committed_ms=clocks.wall_ms,
        exclusion="",
        is_second_cluster=bool(second_cluster.verdict(reader.folder, owner.node_uuid)),
        damage=damage,
        torn=None,
        is_standby=False,
        recovery_point_ms=None,
    )


def _commands(log: LogReader | Format1Log, index: int) -> Iterator[bytes]:
    while index <= log.last:
        chunk = log.entries(index, _READ_BYTES, _READ_ENTRIES)
        yield from (command for command, _, _ in chunk)
        index += len(chunk)
