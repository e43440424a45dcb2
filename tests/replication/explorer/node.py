"""The state of one node as an immutable value, and the events that lead from one such value to the next.

`run` caches its results, so the engine runs once for each pair of state and event. The clock stands still: a timeout is
an event, and can happen at any time.
"""

import pickle
from functools import cache
from itertools import count
from typing import NamedTuple

from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Folder
from raftq.replication.raft.progress import Flow, Timing
from tests.replication.explorer import engine
from tests.replication.explorer.admission import Identity

NAMES = tuple("abcde")
#: Each AppendEntries carries one entry, so that a connection can break after any entry.
_OPTIONS = {
    "clock": float,
    "rand": float,
    "timing": Timing(0.0, 0.0, 0.0, 0.0),
    "flow": Flow(window_appends=1, append_entries=1),
}
#: The one engine into which each state is loaded, because pysyncobj's constructor is slow.
_RAFT = engine.start("", engine.MemoryLog(engine.first_configuration("")), **_OPTIONS)
_CONSTANT = ("_SyncObj", "_poller", "_idTo", "_methodTo", "timing", "flow")
_FIELDS = [key for key, value in vars(_RAFT).items() if not callable(value) and not key.startswith(_CONSTANT)]
#: Fields that decide only when something happens. They are reset after each event, which keeps the states finite.
_TIMERS = {"votes_without_leader": 0, "_voted_at": None, "_leader_contact_at": 0.0, "_last_append_at": 0.0}
_NUMBERS = count()
_NODES = {}
_REPRESENTATIVES = {}


class Message(NamedTuple):
    sender: str
    recipient: str
    kind: str
    fields: tuple


class Node:
    """`state` has all fields of the engine. The other attributes describe the node to the search."""

    def __init__(self, raft, state, request):
        log, memberships = raft.journal._log, raft.memberships
        self.state, self.name, self.folder, self.term, self.leader = state, raft.id, raft.folder, raft.term, raft.leader
        self.is_leader, self.may_read = raft.is_leader, raft.own_term_committed
        self.voters, self.others, self.is_transferring = raft.voters, tuple(raft.others), raft.transferring
        self.first, self.last, self.commit = log.first, log.last, raft.commit_index
        self.terms = tuple(term for term, _ in log.stored)
        #: The fields of a candidate's RequestVote, or None.
        self.request = request
        self.has_confirmed_read = raft.is_leader and raft.confirmed_round() == raft.round > 0
        self.identity = Identity.of(raft)
        #: The applied configuration, and the later ones.
        self.configurations = tuple(_decoded(one.encode()) for one in memberships.all())
        is_vote_stored = log.named.get("vote", b"").decode() == (raft.vote or "")
        election = self.term, raft.role, raft.vote == raft.id, not raft.vote, is_vote_stored, request
        replication = self.first, self.terms, self.commit, max(raft._verified_index, self.commit)
        seat = _generation(raft.folder.uuid), raft.folder.is_founder, raft.is_voter, memberships.index
        #: Equal for nodes that the search merges. It omits names, flow control and the stored commit index.
        self.summary = _number((election, replication, seat, self.is_transferring))
        self._peers = {name: _relation(raft, name) for name in NAMES}
        changes = (command[1:] if command[:1] == CONFIGURATION else None for _, command in log.stored)
        self._changes = (log.base[1].encode(), *changes)
        matches = raft.is_leader and tuple(progress.match for progress in raft._progress.values())
        self._knowledge = self.voters, self.leader, matches, max(raft._leader_commit, self.commit)


def _relation(raft, name):
    has_voted = raft.role == "candidate" and name in raft._votes
    match = raft._progress[name].match if name in raft._progress else 0
    is_successor = raft.transferring and raft._transfer[0] == name
    # A standby is promoted only if it has the current configuration.
    may_be_promoted = raft.is_leader and name in raft.standbys and match >= raft.memberships.index
    return _number((name == raft.vote, has_voted, match > raft.commit_index and match, is_successor, may_be_promoted))


def _generation(uuid):
    """The folders of the node `a` have the uuids a, a', a'' and so on."""
    return len(uuid or "")


@cache
def _number(_value):
    """Return the same number for equal values. Numbers are faster to compare, and take less memory."""
    return next(_NUMBERS)


_decoded = cache(membership.decode)


@cache
def summary_among(node, names):
    """Return the node's summary together with what it knows of its peers, by their places in `names`."""
    changes = tuple(change and _roles(change, names) for change in node._changes)
    return _number((node.summary, tuple(node._peers[name] for name in names), changes))


@cache
def _roles(configuration, names):
    def role(member):
        replaces = member.replaces and names.index(member.replaces)
        return member.voter, member.standby, _generation(member.uuid), _generation(member.void), replaces

    members = _decoded(configuration).members
    return _number(tuple(name in members and role(members[name]) for name in names))


@cache
def representative(node):
    """Return the first node that had the same name, summary and knowledge, whose events are probably cached."""
    return _REPRESENTATIVES.setdefault((node.name, node._knowledge, summary_among(node, NAMES)), node)


def _freeze(raft, request=None, *, keeps_rounds=False):
    fields = vars(raft)
    fields.update(_TIMERS)
    for container in (raft._rounds, raft._rejections, raft._declined):
        container.clear()
    if not keeps_rounds:
        raft.round = raft._last_own_round = 0
        for progress in raft._progress.values():
            progress.round, progress.sent_at = 0, 0.0
    key = pickle.dumps([fields[name] for name in _FIELDS]), request
    if key not in _NODES:
        _NODES[key] = Node(raft, *key)
    return _NODES[key]


def thaw(node):
    """Return the engine in the node's state. It is valid until the next call."""
    vars(_RAFT).update(zip(_FIELDS, pickle.loads(node.state), strict=True))
    return _RAFT


def _boot(name, folder, log):
    raft = engine.start(name, log, folder=folder, **_OPTIONS)
    engine.cycle(raft)
    return _freeze(raft)


@cache
def empty(name, uuid, founders=""):
    """Return a node with an empty folder. Without `founders`, it waits to be added."""
    return _boot(name, Folder(uuid, is_founder=bool(founders)), engine.MemoryLog(engine.first_configuration(founders)))


@cache
def restarted(node):
    return _boot(node.name, node.folder, thaw(node).journal._log)


@cache
def snapshot_of(node):
    return engine.snapshot_of(thaw(node))


@cache
def run(node, event, *arguments):
    """Return the node after `event(raft, *arguments)`, and the messages that it has sent."""
    raft = thaw(node)
    event(raft, *arguments)
    sent = tuple(Message(node.name, to, fields["type"], _hashable(fields)) for to, fields in engine.cycle(raft))
    request = next((message.fields for message in sent if message.kind == "vote"), node.request)
    is_reading = event in (begin_read, receive_during_read)
    return _freeze(raft, request if raft.role == "candidate" else None, keeps_rounds=is_reading), sent


def _hashable(fields):
    return _shared(tuple((key, tuple(value) if key == "entries" else value) for key, value in fields.items()))


@cache
def _shared(value):
    return value


def forget():
    """Free the memory of a search, whose states are invalid from then on."""
    for function in (run, restarted, empty, snapshot_of, representative, summary_among, _roles, _number, _shared):
        function.cache_clear()
    _NODES.clear()
    _REPRESENTATIVES.clear()


# Events


def receive(raft, message):
    raft.step(message.sender, dict(message.fields))


def begin_read(raft):
    raft._connected.update(raft.others)
    raft.broadcast()


def receive_during_read(raft, message):
    receive(raft, message)


def time_out(raft):
    raft.resign()
    raft.tick()


def connect(raft, name):
    raft.connected(name)


def disconnect(raft, name):
    raft.disconnected(name)


def propose(raft):
    if raft.accepts_proposals:
        raft.propose(REGULAR)


def transfer(raft, name):
    raft.transfer(name)


def repeat_timeout_now(raft):
    raft.broadcast()


def let_transfer_expire(raft):
    raft._transfer = raft._transfer[0], raft.clock() - 1
    raft.tick()
