"""The cold mode of the swarm test, and that it finds planted bugs."""

import pytest

from raftq.queues.features.ids_after_restore import IdSkips
from raftq.storage.write_overlay import Overlay
from tests.queues.swarm import cold
from tests.queues.swarm.run import Run

pytestmark = pytest.mark.extended


def check(seed: int) -> None:
    run = Run(seed, is_cold=True)
    run.check()
    cold.replay(seed, run.limits, run.replicas.entries)


@pytest.mark.slow
def test_a_restart_after_every_entry_changes_no_result() -> None:
    for seed in range(3):
        check(seed)


def test_state_that_lives_in_memory_for_one_entry_is_found(monkeypatch) -> None:
    monkeypatch.setattr(IdSkips, "request", lambda self: setattr(self, "pending", True))
    with pytest.raises(AssertionError) as found:
        list(map(check, range(50)))
    assert "make swarm COLD=1" in found.value.__notes__[0]


def test_a_checkpoint_that_writes_a_stray_record_is_found(monkeypatch) -> None:
    begin_flush = Overlay.begin_flush
    monkeypatch.setattr(Overlay, "begin_flush", lambda self: begin_flush(self) | {b"\xff": b"stray"})
    with pytest.raises(AssertionError, match=r"the tables differ .* on LMDB"):
        list(map(check, range(50)))
