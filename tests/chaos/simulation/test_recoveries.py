"""Recoveries from any survivor of a simulated cluster."""

from collections import Counter

import pytest

from raftq.cli.backups import stranded_messages
from tests.chaos.simulation import recoveries

pytestmark = pytest.mark.extended


def test_the_recovered_and_the_stranded_messages_cover_all_that_were_confirmed() -> None:
    counts = Counter()
    for seed in range(2):
        result = recoveries.run(seed)
        assert result.failure is None, result.failure
        counts.update(result.faults)
    assert min(counts["recovered voter"], counts["recovered standby"], counts["stranded"]) > 0


def test_a_cutoff_that_trusts_the_last_entry_of_a_deposed_leader_is_found(monkeypatch) -> None:
    monkeypatch.setattr(stranded_messages, "first_missing_ms", stranded_messages.after_log_ms)
    failures = (recoveries.run(seed).failure for seed in range(40))
    assert next(filter(None, failures)).invariant == "no stranded message is left out"
