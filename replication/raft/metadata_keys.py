"""Names and formats of the values that replication keeps in the environment's meta table."""

from __future__ import annotations

import struct
from typing import Final

from raftq.replication.entries import Clocks

#: The configuration at the applied index: `membership.Memberships.encode`.
MEMBERSHIP: Final = "membership"
#: Why this folder may never take part again.
FENCED: Final = "fenced"
#: The nodes that were met: `roster.Roster.encode`.
ROSTER: Final = "roster"
#: The clocks of the last applied entry (`entries.Clocks`).
CLOCKS: Final = struct.Struct(">QQ")


def decode_clocks(stored: bytes | None) -> Clocks:
    """Return the clocks that were stored as `CLOCKS`. They are 0 before the first entry is applied."""
    return Clocks(*CLOCKS.unpack(stored or bytes(CLOCKS.size)))
