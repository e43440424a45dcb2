"""What a leader appends, as in `decisions.py`.

`decide` follows the code exactly, for one leader with one report of each node. The search uses `appendable`, which
allows more: any voter may lead, may use any report that was ever sent, and may append a `Retry` without a reason.
"""

from collections import Counter
from typing import NamedTuple

from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.log import (
    CHANGE,
    CLIENT,
    FORCED,
    PROMOTION,
    RETRY,
    VOID,
    Entry,
    decisions,
    index_of,
    may_fail,
    shared,
    voided_ranges,
)
from tests.replication.halts.model.node import LEAVER, NEWCOMER, NODES, STANDBY, Node, is_member, is_voter, number


class Decision(NamedTuple):
    entries: tuple[Entry, ...]
    #: The position of the node to which the leader transfers leadership.
    successor: int | None = None


def decide(world, log, nodes, leader, retried, *, is_requested):
    """As `Decisions.decide`. `nodes` has each node as the leader knows it, and `leader` is one of them.

    `retried`: as `Decisions._retries`. This function adds to it.
    `is_requested`: an operator has run `raftq cluster void`, and has named the removed members.
    """
    members = [node for node in nodes if is_member(node, log)]
    retries = _retries_for_others(world, log, members, leader, retried)
    if not is_undecided(world, leader, log):
        return Decision(retries)

    entry = leader.halt.entry
    kind = _void_kind(world, nodes, log, leader.halt, _present_report)
    is_passed = any(node.applied >= entry for node in members)
    if kind == VOID and not is_passed:
        return Decision((*retries, Entry(VOID, entry)))
    if kind and is_requested and not any(node.role == STANDBY and node.applied >= entry for node in members):
        return Decision((*retries, Entry(FORCED, entry)))

    for position, node in enumerate(nodes):
        if is_voter(node, log) and node.applied >= entry:
            return Decision(retries, position)

    restarted = [node.halt for node in members if node.halt and node.halt.restarted]
    is_retry_due = any(halt.entry == entry and halt.since == leader.halt.since for halt in restarted)
    if is_retry_due and world.has("retry"):
        return Decision((*retries, Entry(RETRY, entry)))
    return Decision(retries)


def _retries_for_others(world, log, members, leader, retried):
    if not world.has("retry-for-others"):
        return ()

    halted = sorted((node for node in members if node.halt), key=lambda node: (node.role == STANDBY, node.halt.entry))
    retries = ()
    for halt in (node.halt for node in halted):
        is_due = halt.restarted and retried.get(halt.entry, 0) <= halt.since
        if is_due and halt.entry <= leader.applied:
            retries += (Entry(RETRY, halt.entry),)
            retried[halt.entry] = len(log) + len(retries)
    return retries


def _present_report(node):
    return [node.halt] if node.halt and node.halt.promised else []


def _all_reports(node):
    return node.reports


def is_undecided(world, leader, log):
    """Return whether the leader has promised, and its log has neither a `Void` nor a newer `Retry` for that entry."""
    halt = leader.halt
    if halt is None or not halt.promised:
        return False

    void, retries = decisions(log, halt.entry, len(log))
    is_voided = void and world.has("one-void")
    return not is_voided and halt.since == max(retries, default=0)


def _void_kind(world, nodes, log, halt, reports_of):
    """Return VOID if the promises suffice, FORCED if they suffice only for an operator, and otherwise None."""

    def counts(report):
        return report.entry == halt.entry and (report.since == halt.since or not world.has("since"))

    needs_operator = halt.maybe_applied
    missing = 0
    for node in nodes:
        is_exempt = node.role == STANDBY or (node.role == NEWCOMER and not world.has("learner"))
        if is_exempt:
            continue

        if not is_member(node, log):
            was_removed_later = node.role == LEAVER and index_of(log, CHANGE) >= halt.entry
            needs_operator |= was_removed_later and world.has("former")
        elif reports := list(filter(counts, reports_of(node))):
            needs_operator |= all(report.maybe_applied for report in reports)
        else:
            missing += 1

    missing_max = 0 if world.has("all-promise") else world.voters // 2
    if missing > missing_max:
        return None
    return FORCED if needs_operator else VOID


@cached
def outline(own):
    """Return the number of the node without all that `appendable` does not read. This keeps its cache small."""
    node = NODES[own]
    reduced = Node(
        node.role,
        last=node.last if node.role == NEWCOMER else 0,
        applied=node.applied,
        halt=node.halt and node.halt._replace(restarted=False),
        reports=node.reports,
        has_diverged=node.has_diverged,
    )
    return number(reduced)


def may_lead(node, log):
    lacks_entries = node.role == NEWCOMER and node.last < len(log)
    return is_voter(node, log) and not lacks_entries and not node.has_diverged


@cached
def appendable(world, log, commit, *outlines):
    """Return each entry that some leader may append, together with the longer log."""
    nodes = [NODES[own] for own in outlines]
    entries = set()
    for leader in nodes:
        if may_lead(leader, log):
            entries.update(_proposals(world, nodes, leader, log, commit))
            entries.update(_decisions(world, nodes, leader, log))
    return [(entry, shared((*log, entry))) for entry in sorted(entries)]


def _proposals(world, nodes, leader, log, commit):
    counts = Counter(entry.kind for entry in log)
    is_serving = leader.halt is None
    if is_serving and counts[CLIENT] < world.entries:
        yield Entry(CLIENT)
    if world.change and not counts[CHANGE] and (is_serving or world.operator):
        yield Entry(CHANGE)

    added = index_of(log, CHANGE)
    has_caught_up = any(node.role == NEWCOMER and 0 < added <= min(commit, node.last) for node in nodes)
    if is_serving and has_caught_up and not counts[PROMOTION]:
        yield Entry(PROMOTION)


def _decisions(world, nodes, leader, log):
    may_retry = sum(entry.kind == RETRY for entry in log) < world.retries
    if may_retry:
        yield from (Entry(RETRY, index) for index in range(1, leader.applied + 1) if may_fail(world, log, index))
    if not is_undecided(world, leader, log):
        return

    entry = leader.halt.entry
    if may_retry:
        yield Entry(RETRY, entry)

    kind = _void_kind(world, nodes, log, leader.halt, _all_reports)
    is_allowed = kind == VOID or (kind == FORCED and world.operator)
    voids = sum(each.first == entry for each in voided_ranges(log))
    if is_allowed and voids < 2:  # the limit keeps the log finite without the rule "one-void"
        yield Entry(kind, entry)
