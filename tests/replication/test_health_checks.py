from types import SimpleNamespace

from structlog.testing import capture_logs

from raftq.replication.health_checks import Health


def test_the_advice_to_set_the_clock_needs_two_checks_in_a_row():
    """A leader whose machine was suspended looks skewed until its followers respond again."""
    clock = SimpleNamespace(is_skewed=False, offset_ms=5000.0, jump=SimpleNamespace(ms=0))
    config, disks = SimpleNamespace(node_id="n1", long_log_bytes=1), SimpleNamespace(low_nodes=list)
    health, counts = Health(config, disks, clock, lambda: 100.0), []
    with capture_logs() as lines:
        for clock.is_skewed in (True, False, True, True):
            health.check(0, None, 0)
            counts.append(len(lines))
    assert counts == [0, 0, 0, 1]
    assert lines[0]["event"].startswith("set the clock")
