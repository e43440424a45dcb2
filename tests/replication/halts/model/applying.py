"""What one node does by itself, as in `halt_state.py` and `applier.py`."""

from tests.replication.halts.model.caches import cached
from tests.replication.halts.model.log import (
    CHANGE,
    FORCED,
    PROMOTION,
    VOID,
    decisions,
    index_of,
    may_fail,
    voided_ranges,
)
from tests.replication.halts.model.node import (
    LEAVER,
    NEWCOMER,
    NODES,
    STANDBY,
    UNRECORDED,
    Checkpoint,
    Halt,
    Node,
    Promise,
    Release,
    find,
    is_settled_voter,
    number,
    put,
    waits_for_entries,
)


@cached
def step(world, node, log, commit, fails):
    """One turn of the loop in `Applier.apply`. Return the node, and the bit of the entry that it has applied, or 0."""
    if node.applied >= commit or node.has_diverged:
        return node, 0
    if not is_settled_voter(node, log):
        node, commit = _look_ahead(world, node, log, commit)
        if node.applied >= commit:
            return node, 0

    index = node.applied + 1
    if promise := _barrier(node):
        return _resume_at(world, node, log, commit, promise), 0

    entry = log[index - 1]
    if entry.kind in (VOID, FORCED) and not _has_skipped(node, entry.failed, index):
        return node._replace(has_diverged=True), 0
    if not may_fail(world, log, index):
        return node._replace(applied=index), 0
    if fails:
        return _halt(world, node, index), 0
    return node._replace(applied=index, tables=node.tables | 1 << index), 1 << index


def _barrier(node):
    """Return the promise that keeps the node from applying its next entry, or None."""
    index = node.applied + 1
    return None if find(node.releases, index) else find(node.promises, index)


def _has_skipped(node, first, void):
    promise = find(node.promises, first)
    return promise is not None and promise.voided_by == void


def _look_ahead(world, node, log, commit):
    """Return the node with the committed ranges ahead of it, and the index up to which it may apply."""
    limit = commit
    for first, void, _ in voided_ranges(log[: node.last]):
        if first <= node.applied or find(node.promises, first):
            continue
        if void <= commit and world.has("look-ahead"):
            node = node._replace(promises=put(node.promises, Promise(first, 0, False, void)))
        elif void == commit + 1 and world.has("peek"):
            limit = min(limit, first - 1)
    return node, limit


def _halt(world, node, entry):
    was_inherited = entry <= node.inherited and world.has("doubt")
    _, since, maybe_applied = find(node.releases, entry) or Release(entry, 0, was_inherited)
    halted = node._replace(
        releases=tuple(release for release in node.releases if release.entry != entry),
        promises=put(node.promises, Promise(entry, since, maybe_applied)),
        halt=Halt(entry, since, maybe_applied, promised=not world.has("sync-first")),
    )
    return _report(world, halted)


def _resume_at(world, node, log, commit, promise):
    if promise.voided_by > commit and world.has("voided-by-wait"):
        return node

    void, retries = decisions(log, promise.entry, commit)
    if void:
        promises = put(node.promises, promise._replace(voided_by=promise.voided_by or void))
        return node._replace(promises=promises, halt=None, applied=void - 1)
    if new_retries := [retry for retry in retries if retry > promise.since]:
        return _release(world, node, promise, new_retries)
    if node.halt:
        return node

    halt = Halt(promise.entry, promise.since, promise.maybe_applied, restarted=True)
    return _report(world, node._replace(halt=halt))


def _release(world, node, promise, retries):
    was_inherited = retries[0] <= node.inherited and world.has("retry-doubt")
    maybe_applied = promise.maybe_applied or was_inherited
    return node._replace(
        inherited=node.inherited if maybe_applied else min(node.inherited, promise.entry - 1),
        releases=put(node.releases, Release(promise.entry, retries[-1], maybe_applied)),
        halt=None,
    )


def _report(world, node):
    """Remember the node's promise, if it can ever help a leader to void the entry."""
    halt = node.halt
    is_useless = node.role == STANDBY or (halt.maybe_applied and not world.operator)
    if is_useless or not halt.promised:
        return node
    return node._replace(reports=tuple(sorted({*node.reports, halt._replace(restarted=False)})))


def sync(world, node):
    node = node._replace(stored_promises=node.promises)
    if node.halt is None:
        return node
    return _report(world, node._replace(halt=node.halt._replace(promised=True)))


def restart(world, node):
    promises = node.stored_promises if world.has("stored-promise") else ()
    return node._replace(
        commit=min(node.commit, node.checkpoint.index),
        applied=node.checkpoint.index,
        tables=node.checkpoint.tables,
        inherited=node.last,
        promises=promises,
        stored_promises=promises,
        releases=(),
        halt=None,
    )


def _forget_old_promises(world, node):
    def is_needed(promise):
        is_range_in_log = promise.voided_by >= max(node.first, 1)
        return promise.entry > node.applied or (is_range_in_log and world.has("keep-range"))

    promises = tuple(filter(is_needed, node.promises))
    releases = tuple(release for release in node.releases if find(promises, release.entry))
    return node._replace(promises=promises, releases=releases)


@cached
def without_outdated_reports(world, own, log, commit):
    """Drop the reports that can never count again, because of a committed `Retry` or `Void`. This merges states."""

    def may_count(report):
        void, retries = decisions(log, report.entry, commit)
        is_voided = void and world.has("one-void")
        is_retried = report.since < max(retries, default=0) and world.has("since")
        return not (is_voided or is_retried)

    node = NODES[own]
    return number(node._replace(reports=tuple(filter(may_count, node.reports))))


@cached
def moves(world, own, log, commit):
    """Return the label, the node's next number and the bit of the applied entry, for each move of the node `own`."""
    node = NODES[own]
    if node.has_diverged:
        return ()

    found = list(_applying_moves(world, node, log, commit))
    found += [(label, after, 0) for label, after in _disk_moves(world, node, log)]

    labels = {}
    for label, after, bit in found:
        labels.setdefault((without_outdated_reports(world, number(after), log, commit), bit), label)
    return tuple((label, after, bit) for (after, bit), label in labels.items() if after != own or bit)


def steps(node, log, commit):
    """Yield the node, its commit index and whether its attempt fails, for each next step that can make a difference."""
    if node.role == STANDBY:
        commits = [node.commit]
    elif node.role == NEWCOMER:
        commits = range(node.applied + 1, min(commit, node.last) + 1)
    else:
        farthest_read = len(log) if _barrier(node) else node.applied + 1
        commits = range(node.applied + 1, min(commit, _last_sent(node, log), farthest_read) + 1)

    for own_commit in commits:
        for fails in (False, True):
            yield node._replace(last=max(node.last, own_commit)), own_commit, fails


def _last_sent(node, log):
    """A leaver is sent nothing from its removal on."""
    return index_of(log, CHANGE) - 1 if node.role == LEAVER else len(log)


def _applying_moves(world, node, log, commit):
    for before, own_commit, fails in steps(node, log, commit):
        after, bit = step(world, before, log, own_commit, fails)
        if world.standby and not waits_for_entries(node):
            after = after._replace(highest_applied=max(after.highest_applied, after.applied))
        yield f"applies with commit index {own_commit}", after, bit

        if bit and own_commit > node.last and not world.has("durable"):
            yield "applies an entry that is not on disk, and restarts", restart(world, node), bit


def _disk_moves(world, node, log):
    yield "syncs", sync(world, node)
    yield "restarts", restart(world, node)
    if not waits_for_entries(node):
        for last in range(node.last + 1, _last_sent(node, log) + 1):
            yield "receives entries, and restarts", restart(world, node._replace(last=last))

    if world.snapshots:
        yield from _compaction_moves(world, node)
    is_unrecorded_learner = node.role == NEWCOMER and node.record == UNRECORDED and not index_of(log, PROMOTION)
    if world.learner_wipe and is_unrecorded_learner:
        yield "comes back with an empty folder", Node(NEWCOMER)


def _compaction_moves(world, node):
    if node.promises == node.stored_promises or not world.has("range-first"):
        yield "writes a checkpoint", node._replace(checkpoint=Checkpoint(node.applied, node.tables))

    if node.promises:  # otherwise nothing depends on the start of the log
        compacted = node._replace(first=max(node.first, node.checkpoint.index - 1))
        yield "compacts", _forget_old_promises(world, compacted)
        yield "forgets old promises", _forget_old_promises(world, node)
