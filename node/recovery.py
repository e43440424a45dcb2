"""Forced recovery: a cluster of one node, made from a remaining folder after a majority was lost permanently.

It commits everything in that folder, even entries that were never committed, and loses everything that the folder
lacks. So a person must compare the remaining folders (`look`) and choose one. Invariant: the cluster gets a new id, the
folder a new uuid, and this node is the only member. So no lost node can return and disagree. Old receipts settle
nothing, and old message ids are not issued again.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from raftq.node import data_folders, identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.identity import Identity
from raftq.node.restore import incarnation_entry, is_incarnation_entry
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.raft.metadata_keys import FENCED, MEMBERSHIP, ROSTER, decode_clocks
from raftq.storage.data_folder_reader import FolderReader
from raftq.storage.database import from_u64, u64
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.format1_migration import Format1Log
from raftq.storage.log_reader import LogReader

#: Maximum size and number of entries that are read at once.
_READ_BYTES, _READ_ENTRIES = 1 << 22, 1 << 12


class FolderSummary(NamedTuple):
    """The content of a data folder."""

    folder: Path
    identity: Identity
    term: int
    last_index: int
    last_term: int
    #: Index up to which entries are known to be committed. Later ones may be committed or not.
    committed_index: int
    #: Configuration at the end of the log. None: the first members from the settings.
    configuration: Configuration | None
    #: Clocks of the last entry that has any.
    clocks: Clocks
    #: Wall time of the last change. A recovery or restore after which the node has not run is not a change.
    changed_ms: int
    #: Reason why the folder may no longer take part, or "".
    fenced: str
    #: Reason why the log is not readable after these entries, or "".
    damage: str
    #: File and offset of an incomplete record at the end of the log, which does not count.
    torn: tuple[Path, int] | None

    @property
    def last_log_position(self) -> tuple[int, int]:
        """The folder with the highest place has everything that is committed in any of them."""
        return self.last_term, self.last_index

    @property
    def unusable_reason(self) -> str:
        """Why the folder should not be chosen, or "". An empty one has only the first entry, which has term 0."""
        return self.fenced or ("damaged" if self.damage else "" if self.last_term else "empty")


def inspect_folder(folder: Path) -> FolderSummary:
    """Read the folder of a node that does not run, and change nothing. Raises Fatal."""
    with data_folders.open_read_only(folder) as reader:
        return _summarize(reader)


def recover(folder: Path, cluster_id: str, peer_address: str | None, wall_ms: int) -> FolderSummary:
    """Recover the folder. Return what was in it before. Raises Fatal; then nothing is changed."""
    summary = inspect_folder(folder)
    if summary.damage:
        raise Fatal(Exit.DAMAGED, summary.damage)
    if cluster_id == summary.identity.cluster_id and not summary.identity.boot:
        raise Fatal(Exit.USAGE, f"{folder} was already recovered or restored as {cluster_id}: start its node")
    if cluster_id == summary.identity.cluster_id:
        raise Fatal(Exit.USAGE, f"the cluster needs another id than {cluster_id}, which the lost nodes have")
    owner = identity.new(cluster_id, summary.identity.node_id)
    address = peer_address or _peer_address(summary)
    single_node = Configuration({owner.node_id: Member(address, uuid=owner.node_uuid)})
    term = max(summary.term, summary.last_term) + 1
    with data_folders.open_environment(folder) as environment:
        environment.append(
            {identity.IDENTITY_KEY: identity.encode(owner), "term": u64(term), "vote": b"", ROSTER: b"", FENCED: b""},
            [(term, CONFIGURATION + single_node.encode()), (term, incarnation_entry(summary.clocks, wall_ms))],
        )
    return summary


def _peer_address(summary: FolderSummary) -> str:
    own = summary.configuration.members.get(summary.identity.node_id) if summary.configuration else None
    if own is None:
        raise Fatal(Exit.USAGE, f"{summary.folder} does not contain the node's peer address: give --peer-address")
    return own.peer_address


def _summarize(reader: FolderReader) -> FolderSummary:
    owner, log, damage = identity.load(reader), reader.log, reader.log.damage
    if damage is not None and (owner is None or log.last < log.first):
        raise damage
    if owner is None or not log.last:
        raise Fatal(Exit.USAGE, f"{reader.folder} is empty: its node has never been in a cluster")
    stored = reader.value(MEMBERSHIP)
    configuration = membership.decode_base(stored)[1] if stored else None
    clocks = decode_clocks(reader.value("clocks"))
    changed_ms = clocks.wall_ms
    last_term = log.entries(log.last, 0, 1)[0][2]
    try:
        for command in _commands(log, max(reader.applied() + 1, log.first)):
            if command[:1] == CONFIGURATION:
                configuration = membership.decode(memoryview(command)[1:])
            elif command[:1] == REGULAR:
                clocks = entries.clocks(command, 1)
                if not is_incarnation_entry(command):
                    changed_ms = clocks.wall_ms
    except EnvironmentDamaged as error:
        damage = damage or error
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
        fenced=log.named.get(FENCED, b"").decode(),
        damage=str(damage or ""),
        torn=log.torn,
    )


def _commands(log: LogReader | Format1Log, index: int) -> Iterator[bytes]:
    while index <= log.last:
        chunk = log.entries(index, _READ_BYTES, _READ_ENTRIES)
        yield from (command for command, _, _ in chunk)
        index += len(chunk)
