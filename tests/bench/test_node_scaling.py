import pytest

from raftq.bench import node_scaling

pytestmark = pytest.mark.sweep


def outcome():
    capacities = {3: [(1.4, 1.0, 0.8)], 5: [(1.75, 1.0, 0.8), (1.5, 0.9, 0.7), (2.0, 1.0, 0.9)]}
    costs = {"enqueue": (400.0, 120.0, 0.3), "read": (200.0, 100.0, 0.5)}
    return node_scaling.build_result(0.15, costs, capacities, {12: [1.3]}, {2: [1.97]})


def test_the_leader_s_part_decides():
    assert [bar.passed for bar in outcome().thresholds] == [True, False]


def test_the_tables_show_the_figures():
    body = outcome().body
    assert "| 5 | 1.75 (1.50 to 2.00) | 100% | 80% |" in body
    assert "| 12 | 1.30 (" in body
    assert "| 2 | 1.97 (" in body
