"""Repeats the model's decisions of a leader on the real `Decisions.decide`, with real `Halts` and `Memberships`."""

from itertools import product
from types import SimpleNamespace

from raftq.replication import commands, entries, replica
from raftq.replication.halts.decisions import Decisions
from raftq.replication.raft.membership import Configuration, Member, Memberships
from tests.replication.halts.model import deciding
from tests.replication.halts.model.log import CHANGE, FORCED, PROMOTION, RETRY, VOID, Entry, index_of
from tests.replication.halts.model.node import LEAVER, NODES, STANDBY, Node, is_member, is_voter
from tests.replication.halts.model.real_node import (
    CLOCKS,
    OWNER,
    Stub,
    model_index,
    real_halts,
    real_index,
    real_journal,
)

#: Late enough that the voids of the log do not count towards the limit for an hour.
_NOW_MS = 10**9
#: The second cycle has the same reports, and shows whether the leader remembers what it has appended.
_CYCLES = 2


def differences(world, states):
    """Yield a text for each decision in one of these states that the code takes differently."""
    for (log, nodes), is_requested in product(distinct_views(states), (False, True)):
        expected = list(_model_decisions(world, log, nodes, is_requested))
        found = list(_RealLeader(log, nodes).decisions(is_requested))
        if found != expected:
            yield f"{nodes} with {log}, {is_requested=}\n  model: {expected}\n  code:  {found}"


def _model_decisions(world, log, nodes, is_requested):
    retried = {}
    for _ in range(_CYCLES):
        decision = deciding.decide(world, log, nodes, nodes[0], retried, is_requested=is_requested)
        log = (*log, *decision.entries)
        # In the real log, a forced `Void` looks like any other.
        appended = tuple(Entry(VOID if kind == FORCED else kind, failed) for kind, failed in decision.entries)
        yield decision._replace(entries=appended)


def distinct_views(states):
    """Return each log, with the nodes as a leader may know them. The leader is the first node."""
    reduced = [_reduced(node) for node in NODES]
    clusters = dict.fromkeys((log, *(reduced[own] for own in numbers)) for log, _, _, *numbers in states)

    views = {}
    for log, *nodes in clusters:
        for position, leader in enumerate(nodes):
            if deciding.may_lead(leader, log):
                others = nodes[:position] + nodes[position + 1 :]
                for known in product(*map(_as_known, others)):
                    views[log, (leader._replace(reports=()), *sorted(known, key=repr))] = None
    return views


def _reduced(node):
    return Node(
        node.role, node.last, applied=node.applied, halt=node.halt, reports=node.reports, has_diverged=node.has_diverged
    )


def _as_known(node):
    """A leader may have the node's present report, any older promise, or nothing. It may know the applied index."""
    halts = dict.fromkeys([node.halt, *node.reports, None])
    return [
        Node(node.role, applied=applied, halt=halt) for halt in halts for applied in dict.fromkeys([node.applied, 0])
    ]


def _real_halt(name, halt):
    return replica.Halt(
        name,
        real_index(halt.entry),
        "KeyError",
        "",
        OWNER,
        promised=halt.promised,
        since=real_index(halt.since),
        maybe_applied=halt.maybe_applied,
        restarted=halt.restarted,
    )


class _RealLeader:
    def __init__(self, log, nodes):
        self._log = log
        self._nodes = {f"n{position}": node for position, node in enumerate(nodes)}
        self._leader = nodes[0]
        self._appended = []
        self._successor = None

    def decisions(self, is_requested):
        raft = self._build_raft()
        decisions = Decisions(raft, self._build_halts(raft), lambda: _NOW_MS)
        if is_requested and self._leader.halt:
            removed = [name for name, node in self._nodes.items() if node.role == LEAVER]
            decisions._request = (real_index(self._leader.halt.entry), frozenset(removed))

        for _ in range(_CYCLES):
            decisions.decide(Stub(now=lambda: CLOCKS))
            yield deciding.Decision(tuple(self._appended), self._successor)

            self._log = (*self._log, *self._appended)
            self._appended = []
            self._successor = None
            raft.journal = real_journal(self._log)

    def _build_raft(self):
        memberships = self._build_memberships()
        current = memberships.current
        others = [name for name in current.members if name != "n0"]
        return SimpleNamespace(
            id="n0",
            leader="n0",
            accepts_proposals=True,
            journal=real_journal(self._log),
            applied_index=self._leader.applied + 1,
            memberships=memberships,
            configuration=current,
            voters=current.voters,
            standbys=current.standbys,
            others=others,
            active_nodes=lambda: ["n0", *others],
            applied_index_of=lambda name: self._nodes[name].applied + 1 if name in others else None,
            can_succeed=lambda name: name in current.voters,
            propose=self._on_propose,
            transfer=self._on_transfer,
            broadcast=Stub(),
        )

    def _build_memberships(self):
        memberships = Memberships((0, self._configuration(0)))
        for kind in (CHANGE, PROMOTION):
            if index := index_of(self._log, kind):
                memberships.push(real_index(index), self._configuration(index))
        memberships.advance_base(self._leader.applied + 1)
        return memberships

    def _configuration(self, index):
        log = self._log[:index]
        members = {
            name: Member(name, voter=is_voter(node, log), uuid=name, standby=node.role == STANDBY)
            for name, node in self._nodes.items()
            if is_member(node, log)
        }
        return Configuration(members)

    def _build_halts(self, raft):
        own = self._leader.halt
        promises = [(own.entry, own.since, own.maybe_applied, 0)] if own else []
        halts = real_halts(raft, self._leader._replace(promises=promises))

        halts.reports = {name: _real_halt(name, node.halt) for name, node in self._nodes.items() if node.halt}
        halts.active = halts.reports.pop("n0", None)
        return halts

    def _on_propose(self, entry):
        _, [encoded] = entries.decode(entry, 1)
        command = commands.decode(encoded)
        kind = {commands.Retry: RETRY, commands.Void: VOID}[type(command)]
        self._appended.append(Entry(kind, model_index(command.index)))
        return real_index(len(self._log) + len(self._appended))

    def _on_transfer(self, name):
        self._successor = list(self._nodes).index(name)
