"""What the nodes' digests say about each node."""

import pytest

from raftq.replication.verification_results import Report, Verification, outcome_of


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("reported", "voters", "expected"),
    [
        ("a", 1, "equal"),
        ("a b b", 1, "undecided undecided undecided"),  # a single voter overrules no standby
        ("a a b", 1, "equal equal undecided"),
        ("a a b", 2, "equal equal differs"),
        ("a b-old", 1, "equal incomparable"),
        ("a a a", 3, "equal equal equal"),
        ("a a", 3, "equal equal"),
        ("a", 3, "unfinished"),
        ("a a b", 3, "equal equal differs"),
        ("a b", 3, "undecided undecided"),
        ("a b", 2, "undecided undecided"),
        ("a b c", 3, "undecided undecided undecided"),
        ("a a b", 5, "undecided undecided undecided"),
        ("a b b", 2, "undecided undecided undecided"),  # a learner has no vote
        ("a a a b", 3, "equal equal equal differs"),
        ("a a a-old", 3, "equal equal equal"),
        ("a a b-old", 3, "equal equal incomparable"),
        ("a-old a-old b", 3, "equal equal incomparable"),
        ("a-old a b", 3, "equal equal undecided"),
    ],
)
def test_only_an_agreeing_majority_of_its_release_condemns_a_node(reported: str, voters: int, expected: str) -> None:
    reports = {f"n{at}": Report(text[0], (text[1:], 1), "") for at, text in enumerate(reported.split())}
    names = [f"n{at}" for at in range(voters)]
    assert [outcome_of(node, reports, names) for node in reports] == expected.split()


def test_results_at_one_index_are_combined_and_a_later_one_replaces_them() -> None:
    one = Verification(5, 0, {"n1": "equal", "n2": "unfinished"})
    other = Verification(5, 0, {"n1": "unfinished", "n2": "equal"})
    later = Verification(6, 0, {"n1": "equal", "n2": "damaged"})
    assert [one.result, one.merge(other).result, later.result] == ["unfinished", "passed", "failed"]
    assert one.merge(later) == later.merge(one) == later


def test_a_late_standby_casts_doubt_on_a_single_voter_that_was_only_equal_to_itself() -> None:
    alone = Verification(5, 0, {"n1": "equal"}, {"n1": "a/1"})
    both = Verification(5, 0, {"n1": "undecided", "dr1": "undecided"}, {"n1": "a/1", "dr1": "b/1"})
    assert alone.merge(both) == both.merge(alone) == both
