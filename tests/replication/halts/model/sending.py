"""What a present or a deposed leader can send to another node, as in `extended_raft.py` and `snapshots.py`."""

from typing import NamedTuple

from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.log import decisions, shared, voided_ranges
from tests.replication.halts.model.node import (
    COMMITTED,
    NEWCOMER,
    NODES,
    STANDBY,
    UNRECORDED,
    Checkpoint,
    is_member,
    is_voter,
    number,
    waits_for_entries,
)


class Leader(NamedTuple):
    """All that decides what a leader sends."""

    last: int
    first: int
    checkpoint: Checkpoint
    #: As in `ExtendedRaft`: the last voided entry, and its `Void`.
    voided_index: int
    void_index: int
    lowest_commit: int


def last_void(node, log):
    """As `Decisions.on_elected`: return the indexes of the last voided entry and of its `Void`, or zeros."""
    voids = {}
    for promise in node.promises:
        in_log = decisions(log, promise.entry, len(log))[0] if promise.entry > node.applied else 0
        if void := promise.voided_by or in_log:
            voids[promise.entry] = void
    return max(voids, default=0), max(voids.values(), default=0)


def install(node, snapshot):
    return node._replace(
        last=snapshot.index,
        first=snapshot.index,
        commit=snapshot.index if node.role == STANDBY else 0,
        applied=snapshot.index,
        tables=snapshot.tables,
        checkpoint=snapshot,
        inherited=snapshot.index,
        halt=None,
    )


@cached
def as_leaders(world, own, log):
    """Return each leader that the node could be. A deposed leader has only a prefix of the log."""
    node = NODES[own]
    lengths = [node.last] if node.role == NEWCOMER else range(node.last, len(log) + 1)

    # The record with a promise also has the commit index. Only a standby depends on the leader's commit index.
    known_commits = [node.applied, *(promise.voided_by or promise.entry for promise in node.promises)]
    lowest_commit = max(known_commits) if world.standby else 0

    leaders = [
        Leader(last, node.first, node.checkpoint, *last_void(node, log[:last]), lowest_commit)
        for last in lengths
        if is_voter(node, log[:last]) and not node.has_diverged
    ]
    return shared(tuple(leaders))


@cached
def moves(world, leaders, receiver, log, commit, highest_settled):
    """Return the receiver's next number and a label, for each message of these leaders that changes the receiver."""
    node = NODES[receiver]
    if awaits_record(world, node):
        return ()

    labels = {}
    for leader in leaders:
        if node.has_diverged or not is_member(node, log[: leader.last]):
            continue

        # A voter that has skipped a range has left the term of a leader that lacks the `Void`, and is ignored by it.
        unknown_ranges = [each for each in voided_ranges(log[:commit]) if each.void > leader.last]
        settled = min([highest_settled, *(each.first - 1 for each in unknown_ranges)])

        if _may_send_snapshot(world, leader, node, settled):
            labels[number(install(node, leader.checkpoint))] = f"installs a snapshot at {leader.checkpoint.index}"
        if waits_for_entries(node):
            labels |= _after_appends(world, leader, node, log[:commit], settled)

    labels.pop(receiver, None)
    return tuple(labels.items())


def awaits_record(world, node):
    """Return whether the node is a learner to which leaders send nothing yet."""
    if node.role != NEWCOMER or not world.has("recorded"):
        return False
    return node.record != COMMITTED if world.has("record-committed") else node.record == UNRECORDED


def _may_send_snapshot(world, leader, node, settled):
    index = leader.checkpoint.index
    is_settled = node.role != STANDBY or index <= settled
    has_void = index >= leader.void_index or not world.has("snapshot-has-void")
    return world.snapshots and index > node.last and is_settled and has_void


def _after_appends(world, leader, node, committed_log, settled):
    is_exempt = node.role == STANDBY and not world.has("standby-first-sendable")
    withholds_voided = world.has("first-sendable") and not is_exempt
    previous = max(leader.first, leader.voided_index if withholds_voided else 0)
    if node.last < previous:
        return {}

    labels = {}
    for last in range(previous, leader.last + 1):
        commits = _standby_commits(world, leader, committed_log, settled, last) if node.role == STANDBY else [0]
        for commit in sorted(commits):
            after = node._replace(last=max(node.last, last), commit=max(node.commit, commit))
            labels[number(after)] = f"receives entries up to {last}, commit index {commit}, from a log of {leader.last}"
    return labels


def _standby_commits(world, leader, committed_log, settled, last):
    """Return the commit indexes that a standby may get together with the entries up to `last`."""
    # A report may be old, but no voter is ever inside a range. The leader's commit index may be.
    inside = {index for first, void, _ in voided_ranges(committed_log) for index in range(first, void - 1)}
    reported = set(range(settled + 1)) - inside if world.has("settled") else {len(committed_log)}
    leader_commits = range(leader.lowest_commit, min(len(committed_log), leader.last) + 1)
    commits = {min(applied, commit, last) for applied in reported for commit in leader_commits}

    if not world.has("before-range"):
        return commits
    return {min(commit, leader.voided_index - 1) if commit < leader.void_index else commit for commit in commits}
