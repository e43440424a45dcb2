"""A quiet node postpones its checkpoints, but only while the replay after a crash stays short."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.replication.checkpoints import QUIET_BYTES, QUIET_ENTRIES, Checkpoints


def first_due(*, entries: int = 1, pending_bytes: int = 1, missing_bytes: int = 0, segments: int = 0) -> float:
    """Return how many seconds after a checkpoint the next one is due."""
    config = Mock(checkpoint_pause=0.5, checkpoint_bytes=8 << 20, checkpoint_quiet_factor=20)
    environment = Mock(**{"applied.return_value": 0, "missing_bytes.return_value": missing_bytes})
    clock = Mock()
    checkpoints = Checkpoints(
        config, environment, Mock(pending_bytes=pending_bytes), clock, on_written=Mock(), on_failure=Mock()
    )
    checkpoints._started_at = 0.0
    checkpoints.delete_segments_later([Path("segment")] * segments)
    for tenths in range(1000):
        clock.monotonic.return_value = tenths / 10
        if checkpoints.is_due(entries):
            break
    return tenths / 10


def test_few_changes_wait_for_ten_seconds() -> None:
    assert first_due(entries=QUIET_ENTRIES - 1, pending_bytes=QUIET_BYTES - 1) == 10


@pytest.mark.parametrize(
    "state", [{"entries": QUIET_ENTRIES}, {"pending_bytes": QUIET_BYTES}, {"missing_bytes": 1}, {"segments": 1}]
)
def test_a_long_replay_or_space_to_free_ends_the_wait(state: dict[str, int]) -> None:
    assert first_due(**state) == 0.5


def test_a_quiet_node_measures_its_disk_once_an_interval_and_notices_that_it_fills() -> None:
    config = Mock(checkpoint_pause=0.5, checkpoint_bytes=8 << 20, checkpoint_quiet_factor=20)
    environment = Mock(**{"applied.return_value": 0, "missing_bytes.side_effect": [0, 0, 1]})
    clock = Mock()
    checkpoints = Checkpoints(config, environment, Mock(pending_bytes=1), clock, on_written=Mock(), on_failure=Mock())
    checkpoints._started_at = 0.0
    for hundredths in range(151):
        clock.monotonic.return_value = hundredths / 100
        assert checkpoints.is_due(1) == (hundredths == 150)
