"""The state of the cluster, and all moves that can follow it."""

from typing import NamedTuple

from tests.replication.halts.model import applying, deciding, sending
from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.log import CHANGE, index_of, shared
from tests.replication.halts.model.node import (
    APPENDED,
    COMMITTED,
    LEAVER,
    NEWCOMER,
    NODES,
    STANDBY,
    UNRECORDED,
    VOTER,
    Node,
    number,
    waits_for_entries,
)


class Move(NamedTuple):
    """The fields of the plain tuples that `successors` yields. Named tuples would be too slow there."""

    label: str
    #: The numbers of the node that has moved, if there is one.
    before: int | None = None
    after: int | None = None


def first_state(world):
    """A state is a tuple: the log, its commit index, a bit for each entry that any node has ever applied, and the
    numbers of the nodes. The numbers are sorted, since it does not matter which voter is which.
    """
    roles = [VOTER] * world.voters
    if world.change in ("add", "replace"):
        roles.append(NEWCOMER)
    if world.standby:
        roles.append(STANDBY)
    return (shared(()), 0, 0, *sorted(number(Node(role)) for role in roles))


def successors(world, state):
    """Yield each move, with the state after it."""
    log, commit, ever_applied, *numbers = state
    settled = _highest_settled(numbers) if world.standby else 0

    for position, own in enumerate(numbers):
        if position and own == numbers[position - 1]:
            continue
        others = numbers[:position] + numbers[position + 1 :]

        for label, after, bit in applying.moves(world, own, log, commit):
            yield (label, own, after), (log, commit, ever_applied | bit, *sorted([*others, after]))

        for label, after in _record_moves(own, log, commit):
            yield (label, own, after), (log, commit, ever_applied, *sorted([*others, after]))

        is_receiver = world.snapshots or waits_for_entries(NODES[own])
        for sender in others if is_receiver else ():
            leaders = sending.as_leaders(world, sender, log)
            for after, label in sending.moves(world, leaders, own, log, commit, settled):
                yield (label, own, after), (log, commit, ever_applied, *sorted([*others, after]))

    yield from _appends(world, state)
    if commit < len(log):
        yield from _commit_or_truncation(world, state)


@cached
def _record_moves(own, log, commit):
    """Return a label and the newcomer's next number, for each next stage of the record of its folder."""
    node = NODES[own]
    is_added = node.role == NEWCOMER and 0 < index_of(log, CHANGE) <= commit
    if not is_added or node.record == COMMITTED:
        return ()

    if node.record == UNRECORDED:
        stages = {"is recorded": APPENDED}
    else:
        stages = {"has its record committed": COMMITTED, "has its record truncated": UNRECORDED}
    return tuple((label, number(node._replace(record=stage))) for label, stage in stages.items())


def _highest_settled(numbers):
    """Return the highest index that a majority of the voters has ever reported as applied."""
    reported = sorted(NODES[own].highest_applied for own in numbers if NODES[own].role == VOTER)
    return reported[(len(reported) - 1) // 2]


def _appends(world, state):
    log, commit, ever_applied, *numbers = state
    for entry, longer in deciding.appendable(world, log, commit, *sorted(map(deciding.outline, numbers))):
        if entry.kind != CHANGE or world.change == "add":
            yield ("a leader appends",), (longer, commit, ever_applied, *numbers)
            continue

        for position, own in enumerate(numbers):
            if NODES[own].role == VOTER:
                leaver = number(NODES[own]._replace(role=LEAVER))
                after = sorted([*numbers[:position], leaver, *numbers[position + 1 :]])
                yield ("is removed", own, leaver), (longer, commit, ever_applied, *after)


def _commit_or_truncation(world, state):
    log, commit, ever_applied, *numbers = state
    after = sorted([applying.without_outdated_reports(world, own, log, commit + 1) for own in numbers])
    yield ("a leader commits",), (log, commit + 1, ever_applied, *after)

    is_change = log[-1].kind == CHANGE
    after = sorted([_truncated(own, len(log) - 1, is_change) for own in numbers])
    yield ("a new leader truncates",), (shared(log[:-1]), commit, ever_applied, *after)


@cached
def _truncated(own, last, is_change):
    node = NODES[own]
    role = VOTER if is_change and node.role == LEAVER else node.role
    return number(node._replace(last=min(node.last, last), inherited=min(node.inherited, last), role=role))
