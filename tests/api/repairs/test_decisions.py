"""The decisions of repairs keep their promises for every combination of the facts."""

from __future__ import annotations

from itertools import product
from typing import get_args

import pytest

from raftq.api.repairs.decisions import (
    Change,
    IdentityFacts,
    RestoreFacts,
    RestorePlan,
    decide_archive_run,
    decide_identities,
    decide_restore,
    owns_target,
)

BOOLEANS = False, True
RESTORES = [RestoreFacts(*values) for values in product(BOOLEANS, get_args(Change), *[BOOLEANS] * 5)]
IDENTITIES = [IdentityFacts(*values) for values in product(BOOLEANS, repeat=len(IdentityFacts._fields))]
#: After these changes, a restore would enqueue messages that may have run, or that are back already.
UNSAFE = "undone", "used", "unknown"


def plans():
    decided = [(facts, decide_restore(facts)) for facts in RESTORES]
    return [(facts, plan) for facts, plan in decided if isinstance(plan, RestorePlan)]


def test_a_restore_is_refused_exactly_if_it_could_repeat_jobs_without_again():
    for facts in RESTORES:
        may_repeat_jobs = facts.change in UNSAFE or facts.has_rival_stranded
        is_refused = not isinstance(decide_restore(facts), RestorePlan)
        assert is_refused == (may_repeat_jobs and not facts.again), facts


def test_a_refusal_names_its_cause():
    for facts in RESTORES:
        refusal = decide_restore(facts)
        if isinstance(refusal, str):
            assert (refusal == "other-backup") == facts.has_rival_stranded, facts
            assert (refusal == "target-unknown") == (facts.change == "unknown" and not facts.has_rival_stranded), facts


def test_a_restore_refills_each_emptied_target_and_says_so_first():
    for facts, plan in plans():
        assert plan.refills == (facts.change != "kept") == (plan.warnings[:1] == ["refills"]), facts


def test_a_restore_warns_of_each_way_in_which_a_job_can_run_twice_and_of_no_other():
    for facts, plan in plans():
        assert ("finished_run_again" in plan.warnings) == (facts.change in UNSAFE), facts
        assert ("cancelled_return" in plan.warnings) == (facts.change == "purged"), facts
        assert ("unrecognized" in plan.warnings) == facts.has_unrecognized_copies, facts
        assert ("repeats" in plan.warnings) == facts.repeats, facts
        assert ("inherited" in plan.warnings) == facts.has_inherited_copies, facts


def test_a_forced_refill_beside_a_kept_partition_allows_no_later_refill():
    for facts, plan in plans():
        assert plan.allows_later_refill != (facts.change in UNSAFE and facts.has_kept_partition), facts


def test_a_restore_that_has_enqueued_messages_never_changes_its_way_of_recognizing_them():
    for facts in IDENTITIES:
        if facts.continues and facts.earlier_has_identities:
            allowed = ("same", "new") if facts.can_send_identities else ("refuse",)
            assert decide_identities(facts) in allowed, facts
        elif facts.continues:
            assert decide_identities(facts) == "none", facts


def test_a_restore_that_has_enqueued_nothing_sends_identities_if_it_can():
    for facts in IDENTITIES:
        if not facts.continues:
            assert decide_identities(facts) in (("same", "new") if facts.can_send_identities else ("none",)), facts


def test_copies_get_new_identities_only_on_request_and_not_while_a_run_is_unfinished():
    for facts in IDENTITIES:
        if (decision := decide_identities(facts)) in ("same", "new"):
            assert (decision == "new") == (facts.repeats and not facts.is_unfinished), facts


@pytest.mark.parametrize("change", get_args(Change))
def test_an_undo_or_a_replay_refills_unasked_only_an_empty_target_in_which_nothing_has_run(change):
    for has_messages, again in product(BOOLEANS, repeat=2):
        expected = "stop"
        if change in ("kept", "undone"):
            expected = "continue"
        elif again or (change == "emptied" and not has_messages):
            expected = "refill"
        assert decide_archive_run(change, has_messages=has_messages, again=again) == expected


def test_a_repair_owns_only_the_queue_that_it_has_created():
    assert [pair for pair in product([None, 7, 8], repeat=2) if owns_target(*pair)] == [(7, 7), (8, 8)]
