"""Builds the real `Journal` and `Halts` of a node of the model.

Index i of the model is index i + 1 of the real log, which begins with a no-op.
"""

from functools import cache
from types import SimpleNamespace

from raftq.replication import commands, entries
from raftq.replication.halts import promises
from raftq.replication.halts.halt_state import Halts
from raftq.replication.raft import metadata_keys
from raftq.replication.raft.journal import NO_OP, REGULAR, Journal
from tests.replication.halts.model.log import CHANGE, CLIENT, PROMOTION, RETRY

CLOCKS = entries.Clocks(1, 1)
OWNER = "jobs"
_CLIENT_COMMAND = b"\x91\x01"


class Stub:
    """Stands for a part that the protocol does not depend on. Each unknown method does nothing."""

    def __init__(self, **attributes):
        vars(self).update(attributes)

    def __getattr__(self, _name):
        return self

    def __call__(self, *_arguments, **_keywords):
        return None


def real_index(index):
    """In both logs, 0 means no entry."""
    return index and index + 1


def model_index(index):
    return index and index - 1


@cache
def _encode(entry):
    if entry.kind in (CHANGE, PROMOTION):
        return NO_OP

    if entry.kind == CLIENT:
        command = _CLIENT_COMMAND
    elif entry.kind == RETRY:
        command = commands.encode(commands.Retry(real_index(entry.failed)))
    else:
        command = commands.encode(commands.Void(real_index(entry.failed), OWNER, "KeyError", ""))
    return entries.encode(CLOCKS, [command], REGULAR)


def real_journal(log):
    stored = [(NO_OP, 1, 0), *((_encode(entry), index, 1) for index, entry in enumerate(log, 2))]
    disk = SimpleNamespace(named={}, committed=0, first=1, last=len(stored))
    disk.entries = lambda first, _bytes_max, count: stored[first - 1 :][:count]
    return Journal(disk)


def real_halts(raft, node):
    """Return the `Halts` of a node that has just loaded its promises."""
    stored = [
        promises.Promise(real_index(entry), real_index(since), OWNER, "", "", "", maybe_applied, real_index(voided_by))
        for entry, since, maybe_applied, voided_by in node.promises
    ]
    return Halts(Stub(version=""), {metadata_keys.PROMISES: promises.encode(stored)}, raft, Stub(), Stub(), Stub())
