"""What must hold in every state. replication/DESIGN.md explains the invariants."""

from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.log import FORCED, VOID, may_fail, voided_ranges
from tests.replication.halts.model.node import NODES, is_member


class Violation(Exception):
    """The text begins with the name of the invariant."""


def check_safety(world, state):
    log, commit, ever_applied, *numbers = state
    if ever_applied & _automatically_voided_bits(log, commit):
        raise Violation("no loss: a node has applied an entry that was voided automatically")
    for own in numbers:
        _check_node(world, own, log, commit)


@cached
def _automatically_voided_bits(log, commit):
    ranges = [each for each in voided_ranges(log[:commit]) if each.kind == VOID]
    return sum({1 << index for each in ranges for index in range(each.first, each.void)})


@cached
def _check_node(world, own, log, commit):
    node = NODES[own]
    if node.has_diverged and is_member(node, log):
        raise Violation("no exit: a member stops with Diverged")

    # Before a forced `Void`, a node may have the tables from before that decision.
    is_overruled = any(kind == FORCED and first <= node.applied < void for first, void, kind in voided_ranges(log))
    if node.tables != _expected_tables(world, node.applied, log[:commit], log) and not is_overruled:
        raise Violation(f"equal tables: a node has other tables at index {node.applied} than the log prescribes")

    for first, void, _ in voided_ranges(log[: node.applied]):
        is_remembered = any(promise.entry <= void <= promise.voided_by for promise in node.promises)
        if void > node.checkpoint.index and not is_remembered:
            raise Violation(f"equal tables: a rollback would apply the voided entry {first}")


def _expected_tables(world, applied, committed_log, log):
    passed = [each for each in voided_ranges(committed_log) if each.void <= applied + 1]
    skipped = {index for each in passed for index in range(each.first, each.void)}
    return sum(1 << index for index in range(1, applied + 1) if may_fail(world, log, index) and index not in skipped)
