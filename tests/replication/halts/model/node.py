"""The state of one node. A state of the cluster has only the numbers of its nodes, which are fast to compare."""

from typing import NamedTuple

from tests.replication.halts.model import caches
from tests.replication.halts.model.log import CHANGE, PROMOTION, index_of

VOTER = "voter"
#: The voter that the change of members removes.
LEAVER = "leaver"
#: The node that the change of members adds as a learner.
NEWCOMER = "newcomer"
STANDBY = "standby"

#: The stages of the configuration that records the folder of the newcomer.
UNRECORDED = "unrecorded"
APPENDED = "appended"
COMMITTED = "committed"


class Promise(NamedTuple):
    entry: int
    since: int
    maybe_applied: bool
    voided_by: int = 0


class Release(NamedTuple):
    """What the next promise for an entry inherits, after a `Retry`."""

    entry: int
    since: int
    maybe_applied: bool


class Halt(NamedTuple):
    entry: int
    since: int
    maybe_applied: bool
    promised: bool = True
    restarted: bool = False


class Checkpoint(NamedTuple):
    index: int = 0
    tables: int = 0


class Node(NamedTuple):
    role: str
    #: The log on disk has the entries after `first`, up to `last`.
    last: int = 0
    first: int = 0
    #: The commit index of a standby. Any other node may learn any committed index at any time.
    commit: int = 0
    applied: int = 0
    #: A bit for each entry whose effect the tables contain. Only entries that may fail have an effect.
    tables: int = 0
    checkpoint: Checkpoint = Checkpoint()
    #: `Journal.inherited_index`.
    inherited: int = 0
    promises: tuple[Promise, ...] = ()
    stored_promises: tuple[Promise, ...] = ()
    releases: tuple[Release, ...] = ()
    halt: Halt | None = None
    #: All promises that the node has ever reported. Any leader may receive them, late and repeatedly.
    reports: tuple[Halt, ...] = ()
    #: The highest applied index that the node has ever reported, in a world with a standby.
    highest_applied: int = 0
    has_diverged: bool = False
    #: For the newcomer. Applying its record changes nothing, so the log leaves that entry out, which saves most states.
    record: str = UNRECORDED


#: The node of each number.
NODES = []
caches.on_clear(NODES.clear)


@caches.cached
def number(node):
    """Return the same number for nodes that differ only in what cannot matter any more."""
    if 0 < node.inherited <= node.applied:
        return number(node._replace(inherited=0))
    NODES.append(node)
    return len(NODES) - 1


def find(items, entry):
    """Return the promise or the release for this entry, or None."""
    return next((item for item in items if item.entry == entry), None)


def put(items, new):
    return tuple(sorted([new, *(item for item in items if item.entry != new.entry)]))


def is_member(node, log):
    if node.role == NEWCOMER:
        return bool(index_of(log, CHANGE))
    return not (node.role == LEAVER and index_of(log, CHANGE))


def is_voter(node, log):
    if node.role == NEWCOMER:
        return bool(index_of(log, PROMOTION))
    return node.role != STANDBY and is_member(node, log)


def is_settled_voter(node, log):
    if node.role == NEWCOMER:
        return 0 < index_of(log, PROMOTION) <= node.applied
    return node.role != STANDBY


def waits_for_entries(node):
    """Return whether entries reach the node in moves of their own. A founding voter has them whenever that matters."""
    return node.role in (NEWCOMER, STANDBY)
