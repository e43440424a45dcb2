"""A cluster of the explorer: what each move does, and the invariants that hold after each step of a node.

A move is a whole exchange, such as an election among some nodes. Messages outside the exchange are lost, except for one
that may be held back and delivered at any later time.
"""

from functools import cache
from operator import attrgetter
from typing import NamedTuple

from tests.replication.explorer import admission, engine
from tests.replication.explorer import node as events
from tests.replication.explorer.node import Message, representative, summary_among

_EXCHANGES_MAX = 99


class Violation(Exception):
    pass


class Budget(NamedTuple):
    """The highest term that a timeout may begin, and how often each of the other things may still happen."""

    term: int = 0
    proposals: int = 0
    restarts: int = 0
    delays: int = 0
    changes: int = 0
    snapshots: int = 0
    transfers: int = 0
    lost_disks: int = 0
    reseeds: int = 0


class History(NamedTuple):
    #: The term of each committed entry. With one leader in a term, index and term identify an entry.
    committed: tuple = ()
    #: The term in which the last of these entries was committed.
    commit_term: int = 0
    led_terms: frozenset = frozenset()
    #: The uuids of the folders that a fault has destroyed, as opposed to those that were given up with approval.
    lost: frozenset = frozenset()


@cache
def _spent(budget, what):
    return budget._replace(**{what: getattr(budget, what) - 1})


@cache
def check(node, was_leader, history):
    """Check a node against the history, and return the history with what the node adds."""
    committed, commit_term, led_terms, lost = history
    for index, term in enumerate(node.terms[: node.commit - node.first + 1], node.first):
        if index > len(committed):
            committed, commit_term = (*committed, term), node.term
        elif committed[index - 1] != term:
            raise Violation(f"{node.name} has committed another entry at index {index}")
    if node.is_leader:
        if node.term in led_terms and not was_leader:
            raise Violation(f"term {node.term} has two leaders")
        led_terms |= {node.term}
        expected = committed[node.first - 1 :]
        if node.term >= commit_term and node.terms[: len(expected)] != expected:
            raise Violation(f"{node.name} leads term {node.term} without a committed entry")
    return History(committed, commit_term, led_terms, lost)


class Cluster:
    def __init__(self, nodes, budget, held, history):
        self.nodes = {node.name: node for node in nodes}
        self.budget, self.held, self.history = budget, held, history

    def merged_state(self):
        """Return the constructor's arguments for a cluster that the search takes for equal to this one."""
        return tuple(map(representative, self.nodes.values())), self.budget, self.held, self.history

    def key(self):
        """Return a value that is equal for merged states, and usually for states that differ only in names."""
        nodes = sorted(map(representative, self.nodes.values()), key=attrgetter("summary"))
        names = tuple([node.name for node in nodes])
        held = self.held and (names.index(self.held.sender), names.index(self.held.recipient), self.held.fields)
        return *[summary_among(node, names) for node in nodes], self.budget, held, self.history

    def play(self, moves):
        for name, *arguments in moves:
            getattr(self, name)(*arguments)
        return self

    def _run(self, name, *event):
        before = self.nodes[name]
        node, sent = events.run(before, *event)
        self.nodes[name] = node
        if node.summary != before.summary:
            self.history = check(node, before.is_leader and before.term == node.term, self.history)
        return sent

    def _spend(self, what, name, *event):
        """Run an event, which costs nothing if it changes nothing."""
        before = self.nodes[name]
        self._run(name, *event)
        if self.nodes[name].summary != before.summary:
            self.budget = _spent(self.budget, what)

    def _deliver(self, message, event=events.receive):
        sender, recipient = self.nodes[message.sender], self.nodes[message.recipient]
        if admission.passes(message.kind, sender.identity, recipient.identity):
            return self._run(message.recipient, event, message)
        return ()

    def _hold(self, message):
        self.held, self.budget = message, _spent(self.budget, "delays")
        return ()

    def _exchange(self, request, hold=None):
        """Deliver a request and its response, or `hold` one of them back. Return what the requester sends next."""
        if hold == "request":
            return self._hold(request)
        for response in self._deliver(request):
            if response.recipient == request.sender:
                return self._hold(response) if hold else self._deliver(response)
        return ()

    def deliver_held(self):
        held, self.held = self.held, None
        self._deliver(held)

    # Elections and transfers

    def elect(self, name, reached):
        """The node times out. Its pre-vote reaches whom it needs, and its vote requests only the nodes `reached`."""
        before, requests = dict(self.nodes), ()
        for prevote in self._run(name, events.time_out):
            other = prevote.recipient
            if not requests and (other in reached or before[other].term <= before[name].term):
                requests = self._exchange(prevote)
        for request in requests:
            if request.recipient in reached:
                self._exchange(request)
        if self.nodes[name].term == before[name].term:
            self.nodes = before  # a lost pre-vote is no move

    def ask_for_vote(self, name, other, hold):
        """A candidate's request arrives late, or again."""
        self._exchange(Message(name, other, "vote", self.nodes[name].request), hold)

    def begin_transfer(self, name, other):
        self._spend("transfers", name, events.transfer, other)

    def send_timeout_now(self, name, is_held):
        for message in self._run(name, events.repeat_timeout_now)[:1]:
            (self._hold if is_held else self._deliver)(message)

    def abandon_transfer(self, name):
        self._run(name, events.let_transfer_expire)

    # The log

    def propose(self, name):
        self._spend("proposals", name, events.propose)

    def replicate(self, name, other, appends=_EXCHANGES_MAX, hold=None):
        """The leader connects to a node, and the connection breaks when the node has accepted `appends` requests."""
        sent = self._run(name, events.connect, other)
        for _ in range(_EXCHANGES_MAX):
            if not sent or not appends or sent[0].kind != "append" or not self.can_connect(name, other):
                break
            _, responses = events.run(self.nodes[other], events.receive, sent[0])
            appends -= ("ok", True) in responses[0].fields
            sent = self._exchange(sent[0], None if appends else hold)
        else:
            raise Violation(f"{name} and {other} exchange messages without end")
        self._run(name, events.disconnect, other)

    def snapshot(self, name, other):
        if self.can_connect(name, other) and self.nodes[other].term == self.nodes[name].term:
            self._spend("snapshots", other, engine.install, *events.snapshot_of(self.nodes[name]))

    def read(self, name):
        """A leader that lacks committed entries must fail to confirm a read, even if no newer term reaches it."""
        if self._after_heartbeat_round(name).has_confirmed_read:
            raise Violation(f"{name} serves a stale read")

    def _after_heartbeat_round(self, name):
        """Return the leader as it would be after a round among the nodes without a newer term."""
        before = dict(self.nodes), self.history
        for heartbeat in self._run(name, events.begin_read):
            if heartbeat.kind == "append" and self.nodes[heartbeat.recipient].term <= self.nodes[name].term:
                for response in self._deliver(heartbeat):
                    self._deliver(response, events.receive_during_read)
        leader = self.nodes[name]
        self.nodes, self.history = before
        return leader

    # Members and folders

    def can_connect(self, name, other):
        return admission.can_connect(self.nodes[name].identity, self.nodes[other].identity)

    def change(self, name, kind, other):
        self._spend("changes", name, engine.change, kind, other)

    def next_step(self, name):
        leader, nodes = self.nodes[name], self.nodes.values()
        met = [node for node in nodes if node is leader or self.can_connect(name, node.name)]
        wanted = leader.identity.config_index, leader.identity.configuration
        behind = [node.name for node in nodes if (node.identity.config_index, node.identity.configuration) != wanted]
        self._run(name, engine.next_step, tuple((node.name, node.folder.uuid) for node in met), tuple(behind))

    def restart(self, name):
        self.nodes[name], self.budget = events.restarted(self.nodes[name]), _spent(self.budget, "restarts")

    def crash_before_own_write(self, name, other):
        """The leader sends a new entry, and crashes before that entry is on its own disk."""
        before = self.nodes[name]
        self.propose(name)
        for message in self._run(name, events.connect, other):
            self._deliver(message)
        self.nodes[name] = before
        self.restart(name)

    def lose_disk(self, name):
        self.history = self.history._replace(lost=self.history.lost | {self.nodes[name].folder.uuid})
        self._start_empty(name, "lost_disks")

    def reseed(self, name, asked):
        """The node asks another node for approval, and with approval gives up its folder."""
        approvals, applicant = admission.Approvals(events.thaw(self.nodes[asked])), self.nodes[name].identity
        if not approvals.approves(applicant) and self.nodes[asked].is_leader:
            events.thaw(self._after_heartbeat_round(asked))  # the node asks again
        if approvals.approves(applicant):
            self._start_empty(name, "reseeds")

    def _start_empty(self, name, what):
        self.nodes[name] = events.empty(name, self.nodes[name].folder.uuid + "'")
        self.budget = _spent(self.budget, what)
        if self.held and name in (self.held.sender, self.held.recipient):
            self.held = None  # its connection is gone

    # Progress

    def settle(self, name):
        """Let a leader replicate its log and complete its changes, while an operator replaces the lost folders."""
        for _ in range(_EXCHANGES_MAX):
            before = self.key()
            for other in self.nodes[name].others:
                self._bring_back(name, other)
            if not self.nodes[name].is_leader:
                return
            self.next_step(name)
            if self.key() == before:
                return
        raise Violation(f"{name} changes the members without end")

    def _bring_back(self, name, other):
        self.replicate(name, other)
        leader, uuid = self.nodes[name], self.nodes[other].folder.uuid
        if not leader.is_leader:
            return
        member = leader.configurations[-1].members[other]
        if leader.is_transferring:
            self.abandon_transfer(name)
        elif member.uuid not in (None, uuid):
            self.change(name, "replace", other)
        elif not self.can_connect(name, other):
            self.reseed(other, name)
        elif leader.first > 1:
            self.snapshot(name, other)

    def heal(self):
        """Without further faults, some node must lead, promote all learners, and bring all members up to date."""
        if self._has_lost_majority():
            return
        for name in 3 * [*self.nodes]:
            if not self.nodes[name].is_leader:
                self.elect(name, tuple(self.nodes))
            if self.nodes[name].is_leader:
                self.settle(name)
            leader = self.nodes[name]
            if leader.is_leader and all(
                self.nodes[other].commit == leader.last and not member.is_learner
                for other, member in leader.configurations[-1].members.items()
            ):
                return
        raise Violation("the cluster does not recover")

    def _has_lost_majority(self):
        """Return whether lost disks leave no majority in a configuration that the surviving nodes may still need."""
        newest = max(node.commit for node in self.nodes.values())
        for node in self.nodes.values():
            for configuration in node.configurations[node.commit < newest :]:
                folders = {configuration.members[name].uuid or name for name in configuration.voters}
                if len(folders - self.history.lost) < configuration.majority():
                    return True
        return False
