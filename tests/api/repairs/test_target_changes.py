"""`change_since` says what has happened to a repair's target, and never allows a refill that would repeat a job."""

from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.api.repairs.decisions import PurgeFacts, TargetFacts, TargetMark, change_since

#: At entry 100, the queue had the number 1, and 2 messages had left it, both acked.
MARK = TargetMark(index=100, numbers=[1], gone=2, finished=2)
OF_OLD_RELEASE = TargetMark(index=100, numbers=[], gone=0, finished=0)
WITHOUT_REFILL = TargetMark(index=100, numbers=[1], gone=None, finished=2)
PARTITIONED = TargetMark(index=100, numbers=[1, 2], gone=2, finished=2)

PURGE = PurgeFacts(numbers=[1], messages=5, ended_enqueued=0, has_copies=False, is_undone=False)
DELETION = PURGE._replace(ended_enqueued=7)
UNDONE = PURGE._replace(has_copies=True, is_undone=True)
HALF_UNDONE = PURGE._replace(has_copies=True)
LATER = PURGE._replace(numbers=[2])


def target(*purges, numbers=(9,), gone=7, finished=2, **facts):
    """By default, the queue of `MARK` has lost 5 messages in a purge."""
    defaults = {"created_index": 10, "has_removed": True, "is_erased": False, "has_gap": False}
    return TargetFacts(now=TargetMark(200, list(numbers), gone, finished), purges=purges, **defaults | facts)


def missing(*purges):
    return target(*purges, numbers=(), gone=0, finished=0, created_index=None, has_removed=False)


CASES = {
    "untouched": (MARK, target(numbers=[1]), "kept"),
    "untouched, with an erased archive": (MARK, target(numbers=[1], is_erased=True), "kept"),
    "purged, with an erased archive": (MARK, target(is_erased=True), "unknown"),
    "purged": (MARK, target(PURGE), "emptied"),
    "purged twice": (MARK, target(LATER, PURGE, gone=12), "emptied"),
    "one partition purged": (PARTITIONED, target(PURGE, numbers=[9, 2]), "emptied"),
    "purged after an ack": (MARK, target(PURGE, gone=8, finished=3), "used"),
    "purged after a cancellation": (MARK, target(PURGE, gone=8), "used"),
    "purged, where no refill is allowed": (WITHOUT_REFILL, target(PURGE), "used"),
    "deleted": (MARK, missing(DELETION), "emptied"),
    "deleted after an ack": (MARK, missing(DELETION._replace(ended_enqueued=8)), "used"),
    "deleted and created": (MARK, target(DELETION, gone=0, finished=0, created_index=150), "emptied"),
    "undone": (MARK, target(UNDONE), "undone"),
    "undone in part, or into another queue": (MARK, target(HALF_UNDONE), "used"),
    "one of two purges undone": (MARK, target(LATER, UNDONE, gone=12), "used"),
    "undone, beside a purge of nothing": (MARK, target(LATER._replace(messages=0), UNDONE), "undone"),
    "undone, beside an undo that left all out": (MARK, target(LATER._replace(is_undone=True), UNDONE), "undone"),
    "an undo left all out": (MARK, target(PURGE._replace(is_undone=True)), "emptied"),
    "undone and deleted": (MARK, missing(DELETION._replace(numbers=[2], messages=0), UNDONE), "used"),
    "unarchived purge": (MARK, target(), "purged"),
    "unarchived purge of a partition": (PARTITIONED, target(PURGE, numbers=[8, 9]), "purged"),
    "unarchived purge after an ack": (MARK, target(finished=3), "used"),
    "unarchived purge, where no refill is allowed": (WITHOUT_REFILL, target(), "used"),
    "unarchived deletion": (MARK, missing(), "unknown"),
    "unarchived deletion and creation": (MARK, target(created_index=101), "unknown"),
    "unarchived purge, marked at the creation": (MARK, target(created_index=100), "purged"),
    "no mark": (OF_OLD_RELEASE, target(), "kept"),
    "no mark, and a gap": (OF_OLD_RELEASE, target(has_gap=True), "unknown"),
    "no mark, a gap, and nothing removed": (OF_OLD_RELEASE, target(has_gap=True, has_removed=False), "kept"),
    "no mark, and no queue": (OF_OLD_RELEASE, missing(), "unknown"),
    "no mark, and purged": (OF_OLD_RELEASE, target(PURGE, gone=5, finished=0), "emptied"),
    "no mark, and purged after an ack at any time": (OF_OLD_RELEASE, target(PURGE), "used"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("case", CASES)
def test_each_history_of_a_target_has_its_change(case):
    mark, facts, change = CASES[case]
    assert change_since(mark, facts) == change


def test_the_archive_does_not_matter_for_a_queue_that_has_kept_its_number():
    """So `Target` need not read it."""
    for (_, facts, _), is_erased, has_gap in product(CASES.values(), [False, True], [False, True]):
        now = TargetMark(200, [1], facts.now.gone, facts.now.finished)
        assert change_since(MARK, facts._replace(now=now, is_erased=is_erased, has_gap=has_gap)) == "kept"


class QueueModel:
    """A queue with its counters, and an archive that misses some purges."""

    def __init__(self):
        self.index = 0
        self.purges = []
        self.happened = []
        self._create()

    def _create(self):
        self.created_index = self.number = self.index
        self.enqueued = self.live = self.finished = 0

    def apply(self, action, is_archived):
        self.index += 1
        exists = self.created_index is not None
        if action == "enqueue":
            if not exists:
                self._create()
            self.enqueued += 2
            self.live += 2
        elif action in ("ack", "cancel") and self.live:
            self.live -= 1
            self.finished += action == "ack"
            self.happened.append(action)
        elif action in ("purge", "delete") and exists:
            self._empty(action, is_archived)

    def _empty(self, action, is_archived):
        self.happened.append(action if is_archived else f"unarchived {action}")
        if is_archived:
            ended_enqueued = self.enqueued if action == "delete" else 0
            self.purges.append(PurgeFacts([self.number], self.live, ended_enqueued, False, False))

        self.number = self.index
        self.live = 0
        if action == "delete":
            self._create()
            self.created_index = None

    def mark(self):
        numbers = [] if self.created_index is None else [self.number]
        return TargetMark(self.index, numbers, self.enqueued - self.live, self.finished)


def histories(is_archived):
    actions = st.sampled_from(["enqueue", "enqueue", "ack", "cancel", "purge", "delete"])
    return st.lists(st.tuples(actions, is_archived), max_size=8)


def change_after(before, after):
    """Mark a queue between two histories. Return its change, and the set of what has happened since the mark."""
    queue = QueueModel()
    for event in [*before, ("enqueue", True)]:
        queue.apply(*event)
    mark = queue.mark()

    queue.purges.clear()
    queue.happened.clear()
    for event in after:
        queue.apply(*event)

    has_gap = any("unarchived" in each for each in queue.happened)
    has_removed = queue.enqueued - queue.live > queue.finished
    facts = TargetFacts(queue.mark(), queue.created_index, has_removed, False, has_gap, queue.purges)
    return change_since(mark, facts), set(queue.happened)


@pytest.mark.sweep
@settings(max_examples=200)
@given(before=histories(st.just(True)), after=histories(st.just(True)))
def test_with_a_whole_archive_a_target_is_emptied_exactly_if_no_message_has_left_in_another_way(before, after):
    change, happened = change_after(before, after)

    if not happened & {"purge", "delete"}:
        assert change == "kept"
    else:
        assert change == ("used" if happened & {"ack", "cancel"} else "emptied")


@pytest.mark.sweep
@settings(max_examples=200)
@given(before=histories(st.booleans()), after=histories(st.booleans()))
def test_a_gap_in_the_archive_hides_no_purge_and_no_ack_in_a_queue_that_still_has_its_counters(before, after):
    change, happened = change_after(before, after)

    assert (change == "kept") == (happened <= {"ack", "cancel"})
    if "ack" in happened and "unarchived delete" not in happened:
        assert change not in ("emptied", "purged")
    if "cancel" in happened and "unarchived delete" not in happened:
        assert change != "emptied"
