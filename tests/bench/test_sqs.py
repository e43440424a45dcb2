"""A small run of `sqs`: it works, whatever its speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import sqs

pytestmark = pytest.mark.extended


@pytest.mark.cluster
@pytest.mark.bench
def test_single_sends_are_compared_with_those_of_the_own_api(tmp_path: Path) -> None:
    workers, _, singles, _ = sqs.run(tmp_path, rounds=1, seconds=1).parts
    assert all(not messages.startswith("0 ") for _, messages, *_ in workers.rows)
    assert [connections for connections, *_ in singles.rows] == ["1", "8", "32"]
    assert all(float(ratio.split()[0]) > 0 for _, *ratios in singles.rows for ratio in ratios)
