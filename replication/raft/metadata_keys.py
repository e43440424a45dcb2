"""The keys and formats of the metadata values that replication persists in the data folder."""

import struct
from typing import Final

from raftq.replication.entries import Clocks

#: Key of the cluster configuration as of the applied index, encoded by `membership.Memberships.encode`.
MEMBERSHIP: Final = "membership"
#: Key of the first configuration of a cluster that this data folder has founded, see `members.folder_origin`.
FOUNDERS: Final = "founders"
#: Key of the reason why this data folder is permanently excluded from the cluster.
EXCLUDED: Final = "fenced"
#: Key of what this node remembers about its peers' data folders, encoded by `peer_roster.Roster.encode`.
ROSTER: Final = "roster"
#: Key of the entries that this node has promised not to apply, encoded by `halts.promises.encode`.
PROMISES: Final = "promises"
#: Key of the last verification of the data, see `verification.verifier`.
VERIFICATION: Final = "verification"
#: Key of the folders of which the tables are an unverified copy, see `verification.lineage`.
LINEAGE: Final = "lineage"
#: Key of the identity of the backup from which the cluster was restored, see `members.backup_identity`.
BACKUP: Final = "backup"
#: Key of a standby's recovery point, see `standby.recovery_point`.
RECOVERY_POINT: Final = "recovery_point"
#: Key of the leader's last report on the lag of the standbys, see `standby.lag`.
STANDBY_LAGS: Final = "standby_lags"
#: Key of the jump of the nodes' clocks that cluster time has not followed, see `clock_jump`.
CLOCK_JUMP: Final = "clock_jump"
#: Format of the two timestamps of the last applied entry (`entries.Clocks`).
CLOCKS: Final = struct.Struct(">QQ")


def decode_clocks(stored: bytes | None) -> Clocks:
    """Decode timestamps that were packed with `CLOCKS`. Both are 0 before the first entry is applied."""
    return Clocks(*CLOCKS.unpack(stored or bytes(CLOCKS.size)))
