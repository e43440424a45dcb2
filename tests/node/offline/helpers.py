from pathlib import Path

from raftq.node import identity
from raftq.queues import commands
from raftq.queues.commands import Expire
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership
from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.replication.raft.membership import Memberships
from raftq.replication.raft.metadata_keys import CLOCKS, EXCLUDED, MEMBERSHIP, ROSTER
from raftq.storage import snapshot
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record
from tests.storage.data_folders import append, save

EXPIRE = commands.encode(Expire())


def folder_of(path: Path, *entries_: tuple[int, bytes], committed: int = 1, **values: bytes) -> Path:
    """Return a folder of n1 with a log of (term, command) from index 2 on."""
    environment = Environment(path)
    owner = identity.record_start(environment, "c1", "n1")
    assert owner.boot == 1
    named = {"term": u64(3), "vote": b"n2"} | {name: values.pop(name) for name in (ROSTER, EXCLUDED) if name in values}
    environment.log.append(Record(1, [(0, NO_OP), *entries_], named, committed))
    save(environment, applied=1, clocks=CLOCKS.pack(5, 6), **values)
    environment.close()
    return path


def regular(lease_ms: int, wall_ms: int) -> bytes:
    return entries.encode(Clocks(lease_ms, wall_ms), [EXPIRE], REGULAR)


OLD = membership.bootstrap({"n1": "h:1", "n2": "h:2"})


def backup_in(folder: Path) -> Path:
    """Make a backup of c1 at index 4, term 2."""
    environment = Environment(folder / "old")
    identity.record_start(environment, "c1", "n1")
    log = [(index, term, NO_OP) for index, term in ((1, 0), (2, 1), (3, 1), (4, 2), (5, 2))]
    append(environment, *log, term=u64(9), vote=b"n2", **{ROSTER: b"r", EXCLUDED: b"f"})
    values = {"applied_term": u64(2), "clocks": CLOCKS.pack(50, 60), MEMBERSHIP: Memberships((3, OLD)).encode()}
    save(environment, [(b"k", b"v")], applied=4, **values)
    snapshot.write(environment, folder / "b.snapshot", "c1")
    environment.close()
    return folder / "b.snapshot"
