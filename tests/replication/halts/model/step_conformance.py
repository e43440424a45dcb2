"""Repeats the model's steps of one node on the real `Applier.apply`, `SecondRuns`, `Halts` and `Journal`."""

from contextlib import suppress
from types import SimpleNamespace

from msgspec.structs import replace

from raftq.replication.applier import Applier
from raftq.replication.halts.halt_state import _Released
from raftq.replication.halts.second_runs import SecondRuns
from raftq.replication.raft.follower import Diverged
from tests.replication.halts.model import applying
from tests.replication.halts.model.log import may_fail
from tests.replication.halts.model.node import NODES, Halt, Node, Promise, Release, is_settled_voter
from tests.replication.halts.model.real_node import Stub, model_index, real_halts, real_index, real_journal


class _EndOfStep(Exception):
    """Leaves the loop of `Applier.apply`, since the model takes only one turn of it."""


def differences(world, states):
    """Yield a text for each step from one of these states that the code takes differently."""
    for node, log, commit, fails in distinct_steps(states):
        stepped, _ = applying.step(world, node, log, commit, fails)
        expected = _reduced(stepped)
        found = _RealStep(world, node, log, commit, fails).take()
        if found != expected:
            yield f"{node} with {log}, {commit=}, {fails=}\n  model: {expected}\n  code:  {found}"


def distinct_steps(states):
    situations = dict.fromkeys((own, log, commit) for log, commit, _, *numbers in states for own in numbers)
    return dict.fromkeys(
        (_reduced(node), log, own_commit, fails)
        for own, log, commit in situations
        if not NODES[own].has_diverged
        for node, own_commit, fails in applying.steps(NODES[own], log, commit)
    )


def _reduced(node):
    """Leave out what a step does not read, and the tables, which the real step has no state machine for."""
    return Node(
        node.role,
        last=node.last,
        applied=node.applied,
        inherited=node.inherited,
        promises=node.promises,
        releases=node.releases,
        halt=node.halt,
        has_diverged=node.has_diverged,
    )


class _RealStep:
    def __init__(self, world, node, log, commit, fails):
        self._node = node
        self._commit_index = commit + 1

        def apply(meta, _command, **_keywords):
            if fails and may_fail(world, log, model_index(meta.index)):
                raise KeyError

        self._machine = Stub(apply=apply, control=apply, supports_void=True, version=0)
        self._raft = self._build_raft(log)
        self._halts = self._build_halts()

    def take(self):
        """Return the node after the step."""
        try:
            with suppress(_EndOfStep):
                self._build_applier().apply(self._commit_index)
        except Diverged:
            return self._as_model()._replace(has_diverged=True)
        return self._as_model()

    def _build_raft(self, log):
        def applied_to(index):
            self._raft.applied_index = index
            raise _EndOfStep

        journal = real_journal(log[: self._node.last])
        journal.inherited_index = self._node.inherited + 1
        return SimpleNamespace(
            id="n1",
            journal=journal,
            applied_index=self._node.applied + 1,
            commit_index=self._commit_index,
            applied_to=applied_to,
            is_settled_voter=is_settled_voter(self._node, log),
            is_leader=False,
            others=[],
            voided_index=0,
            void_index=0,
        )

    def _build_halts(self):
        halts = real_halts(self._raft, self._node)
        for entry, since, maybe_applied in self._node.releases:
            halts._released[real_index(entry)] = _Released(real_index(since), maybe_applied)
        halts._update_barrier()

        if halt := self._node.halt:
            halts._activate(halts.promises[real_index(halt.entry)], self._machine, restarted=halt.restarted)
            halts.active = replace(halts.active, promised=halt.promised)

        resume_at = halts.resume_at

        def resume_until_released(*arguments):
            index = resume_at(*arguments)
            is_released = index == self._raft.applied_index + 1
            if is_released:
                raise _EndOfStep
            return index

        halts.resume_at = resume_until_released
        return halts

    def _build_applier(self):
        applier = Applier.__new__(Applier)
        for name in ("_clock", "reply_hashes", "stages", "changes", "forward_handler", "roll_back", "abandon_requests"):
            setattr(applier, name, Stub())
        applier._raft = self._raft
        applier._config = Stub(apply_bytes=1 << 20, apply_seconds=1)
        applier._monotonic = lambda: 0.0
        applier._waiters = lambda *_: {}
        applier.halts = self._halts
        applier.machine = self._machine
        applier.proposals = Stub(errors=SimpleNamespace(counts={"apply": 0}))
        applier.digests = Stub(due=None)
        applier.checkpoints = Stub(is_backlogged=False)

        applier.second_runs = SecondRuns(applier, self._raft, Stub(), Stub())
        try_again = applier.second_runs.try_again

        def fail_again(*arguments):
            has_passed = try_again(*arguments)
            assert not has_passed
            raise _EndOfStep

        applier.second_runs.try_again = fail_again
        return applier

    def _as_model(self):
        promises = [
            Promise(model_index(each.index), model_index(each.since), each.maybe_applied, model_index(each.voided_by))
            for each in self._halts.promises.values()
        ]
        releases = [
            Release(model_index(index), model_index(each.since), each.maybe_applied)
            for index, each in self._halts._released.items()
        ]

        halt = self._halts.active
        if halt is not None:
            halt = Halt(
                model_index(halt.index), model_index(halt.since), halt.maybe_applied, halt.promised, halt.restarted
            )

        return self._node._replace(
            applied=self._raft.applied_index - 1,
            inherited=self._raft.journal.inherited_index - 1,
            promises=tuple(sorted(promises)),
            releases=tuple(sorted(releases)),
            halt=halt,
        )
