"""Finds the alarms in a node's log: signs that the state machine has failed, or that data is damaged.

A healthy cluster raises none, whatever happens to its processes, network and clocks. The log is searched instead of the
metrics, because those start at zero after each restart.
"""

import re
from collections.abc import Collection
from typing import Final, Literal

Alarm = Literal["exception", "halt", "void", "reply mismatch", "digest mismatch", "damage", "re-seed"]

#: Alarm -> parts of the log messages that raise it. Each quarantine begins with a void.
MESSAGES: Final[dict[Alarm, tuple[str, ...]]] = {
    "exception": ("state machine failed", "entry failed once"),
    "halt": ("halted: an entry failed",),
    "void": ("entries voided",),
    "reply mismatch": ("replies differ from the leader's",),
    "digest mismatch": ("verification of the data: failed",),
    "damage": ("is damaged", "are damaged", "was found damaged"),
    "re-seed": ("re-seeding a node", "this node copies the data again"),
}
#: Alarms that damage on one node's disk may raise. It never causes a void, because the other nodes apply the entry.
OF_DAMAGE: Final[tuple[Alarm, ...]] = ("exception", "halt", "reply mismatch", "digest mismatch", "damage", "re-seed")


def find_alarms(log: bytes, expected: Collection[Alarm] = ()) -> list[str]:
    """Return the first line of the log for each kind of alarm, except the expected kinds."""
    found = []
    for alarm, messages in MESSAGES.items():
        if alarm not in expected and (match := re.search("|".join(map(re.escape, messages)).encode(), log)):
            line = log[log.rfind(b"\n", 0, match.start()) + 1 :].partition(b"\n")[0]
            found.append(f"false alarm ({alarm}): {line.decode(errors='replace')}")
    return found
