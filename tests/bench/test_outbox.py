"""A small run of `outbox`: it works, whatever its speed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftq.bench import outbox, temporary_postgres

pytestmark = pytest.mark.extended


@pytest.mark.cluster
@pytest.mark.bench
@pytest.mark.skipif(temporary_postgres.why_unavailable() is not None, reason="PostgreSQL is not installed")
def test_each_variant_commits(tmp_path: Path) -> None:
    table, _ = outbox.run(tmp_path, rounds=1, seconds=0.1, messages=2).parts
    assert [name for name, *_ in table.rows] == [*outbox.VARIANTS] * len(outbox.DELAYS_MS)
    assert all(rate > 0 for _, _, rate, _ in table.rows)
