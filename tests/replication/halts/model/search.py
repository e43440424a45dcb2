"""Searches all states of a world, breadth first, so that a violation comes with a shortest run."""

import gc
from collections import deque

from tests.replication.halts.model import caches
from tests.replication.halts.model.cluster import Move, first_state, successors
from tests.replication.halts.model.invariants import Violation, check_safety
from tests.replication.halts.model.node import NODES, Node
from tests.replication.halts.model.progress import check_progress


def search(world, *, progress_every):
    """Return all states, or raise Violation. The states are valid until the next search.

    `progress_every`: check progress from every Nth state, or with None never. That costs more than finding a state.
    """
    caches.clear()
    gc.disable()  # the states form no cycles, and collecting would take most of the time
    try:
        return _search(world, progress_every)
    finally:
        gc.enable()


def _search(world, progress_every):
    start = first_state(world)
    parents = {start: None}
    queue = deque([start])
    visited = 0

    while queue:
        state = queue.popleft()
        visited += 1
        try:
            check_safety(world, state)
            if progress_every and visited % progress_every == 0:
                check_progress(world, state, visited // progress_every)
        except Violation as violation:
            violation.add_note("\n".join(_run_to(world, parents, state)))
            raise

        for _, after in successors(world, state):
            if after not in parents:
                parents[after] = state
                queue.append(after)
    return parents.keys()


def _run_to(world, parents, state):
    lines = []
    while (parent := parents[state]) is not None:
        move = next(Move(*move) for move, after in successors(world, parent) if after == state)
        lines.append(_describe(move, state))
        state = parent
    return reversed(lines)


def _describe(move, state):
    if move.before is None:
        log, commit, *_ = state
        entries = ", ".join(f"{entry.kind} of {entry.failed}" if entry.failed else entry.kind for entry in log)
        return f"{move.label}: the log is [{entries}], and the commit index is {commit}"

    before = NODES[move.before]
    after = NODES[move.after]
    changes = [f"{name}={new}" for name, old, new in zip(Node._fields, before, after, strict=True) if old != new]
    return f"a {before.role} {move.label}: {', '.join(changes)}"
