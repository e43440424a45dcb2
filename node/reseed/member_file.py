"""The file `member.json`: a copy of the folder's identity and of the members' addresses, outside LMDB and the log.

A node needs both to ask for a re-seed, and damage can make the originals unreadable: the log's checksums depend on a
seed in LMDB. The copy is never used to take part in the cluster.
"""

from contextlib import closing, suppress
from pathlib import Path

import msgspec

from raftq.node import identity
from raftq.node.identity import Identity
from raftq.replication.raft import membership
from raftq.replication.raft.metadata_keys import MEMBERSHIP
from raftq.storage.data_folder_reader import FolderReader
from raftq.storage.errors import StorageError
from raftq.storage.fsync import replace_file

FILE_NAME = "member.json"


class Member(msgspec.Struct, frozen=True):
    identity: Identity
    #: Node id -> peer address of all members. Empty if they are unknown.
    addresses: dict[str, str]


def write(folder: Path, member: Member) -> None:
    """Store the copy. If that fails, delete the previous copy, whose start counter may be outdated."""
    try:
        replace_file(folder / FILE_NAME, msgspec.json.encode(member) + b"\n")
    except OSError:
        with suppress(OSError):
            (folder / FILE_NAME).unlink()


def salvage(folder: Path, cluster_id: str) -> Member | None:
    """Return whose data the damaged `folder` holds, or None if that is unreadable.

    The copy comes first, because damage can crash LMDB. After a restore or a recovery, it names the previous cluster.
    """
    copy = None
    with suppress(OSError, UnicodeDecodeError, msgspec.DecodeError):
        copy = msgspec.json.decode((folder / FILE_NAME).read_bytes(), type=Member)
    if copy is not None and copy.identity.cluster_id == cluster_id:
        return copy
    return _read_originals(folder) or copy


def _read_originals(folder: Path) -> Member | None:
    owner = None
    addresses = {}
    with suppress(StorageError, OSError, msgspec.DecodeError), closing(FolderReader(folder)) as reader:
        owner = identity.load(reader)
        if (stored := reader.value(MEMBERSHIP)) is not None:
            addresses = membership.decode_base(stored)[1].addresses()
    return None if owner is None else Member(owner, addresses)
