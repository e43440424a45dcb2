"""The identity stored in a data folder: its cluster, its node, and how often the node has started.

The folder has a uuid, and each start has an id. Peers remember both, and the number of starts. A wiped folder has a new
uuid, and an old copy of a folder lacks the latest starts, so peers recognize both and do not let them rejoin under the
same name (`replication.members.peer_admission`).
"""

import uuid
from pathlib import Path

import msgspec

from raftq.node.exit_codes import Exit, Fatal
from raftq.storage.data_folder_reader import FolderReader
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged

IDENTITY_KEY = "identity"
#: Name of a marker file that exists while a restore fills a data folder. It is ignored once the folder has an identity.
RESTORE_MARKER = "restoring"

_MACHINE_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Identity(msgspec.Struct, frozen=True):
    cluster_id: str
    node_id: str
    node_uuid: str
    #: Number of times a node has started on this data folder, including the current start.
    boot: int
    #: Random id of the current start of the node.
    boot_id: str = ""
    #: The kernel's boot id, which changes at each reboot of the machine. Empty if the OS has none.
    machine_boot_id: str = ""


def record_start(environment: Environment, cluster_id: str, node_id: str) -> Identity:
    """Record a new start of the node in the data folder, and return the updated identity. An empty folder gets a new
    identity.

    Raises Fatal(FOREIGN_DATA) if the folder belongs to another node, and StorageError.
    """
    previous = check_owner(environment.log.named, environment.folder, cluster_id, node_id) or new(cluster_id, node_id)
    current = msgspec.structs.replace(
        previous, boot=previous.boot + 1, boot_id=uuid.uuid4().hex, machine_boot_id=machine_boot_id()
    )
    environment.append({IDENTITY_KEY: encode(current)})
    return current


def machine_boot_id() -> str:
    return _MACHINE_BOOT_ID.read_text().strip() if _MACHINE_BOOT_ID.exists() else ""


def new(cluster_id: str, node_id: str) -> Identity:
    """Return a fresh identity, for a data folder on which no node has started yet."""
    return Identity(cluster_id, node_id, str(uuid.uuid4()), 0)


def encode(identity: Identity) -> bytes:
    return msgspec.msgpack.encode(identity)


def load(environment: Environment | FolderReader) -> Identity | None:
    """Return the stored identity, or None for an empty folder. Raises EnvironmentDamaged."""
    return _decode(environment.log.named, environment.folder)


def check_owner(named: dict[str, bytes], folder: Path, cluster_id: str, node_id: str) -> Identity | None:
    """Return the data folder's identity, or None if it has none, and check that it belongs to this cluster and node.

    `named` is the metadata stored in the folder's Raft log, by name. Raises Fatal(FOREIGN_DATA) if the folder belongs
    to another node or cluster, Fatal(CONFIG) after an interrupted restore, and EnvironmentDamaged.
    """
    owner = _decode(named, folder)
    if owner is None and (folder / RESTORE_MARKER).exists():
        line = f"the restore into {folder} was interrupted: run raftq restore again, or move its files aside"
        raise Fatal(Exit.CONFIG, line)
    if owner is not None and owner.cluster_id != cluster_id:
        advice = "give this node its own folder"
        if not owner.boot:
            advice = f"after a restore or a recovery, set cluster_id to {owner.cluster_id}"
        line = f"{folder} holds data of cluster {owner.cluster_id}, not {cluster_id}: {advice}"
        raise Fatal(Exit.FOREIGN_DATA, line)
    if owner is not None and owner.node_id != node_id:
        line = f"{folder} holds data of node {owner.node_id}, not {node_id}: give this node its own folder"
        raise Fatal(Exit.FOREIGN_DATA, line)
    return owner


def _decode(named: dict[str, bytes], folder: Path) -> Identity | None:
    raw = named.get(IDENTITY_KEY)
    try:
        return None if raw is None else msgspec.msgpack.decode(raw, type=Identity)
    except msgspec.DecodeError as error:
        raise EnvironmentDamaged(f"{folder}: the identity is invalid: {error}") from error
