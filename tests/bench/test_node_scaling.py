from raftq.bench import node_scaling


def outcome():
    capacities = [(size, 300.0, 300.0 * gain, gain, 1.0, 0.8) for size, gain in ((3, 1.4), (5, 1.75))]
    costs = {"enqueue": (400.0, 120.0, 0.3), "read": (200.0, 100.0, 0.5)}
    return node_scaling.build_result(0.15, costs, capacities, [(12, 100.0, 130.0)], [(2, 600.0, 1.97)])


def test_the_leader_s_part_decides():
    assert [bar.passed for bar in outcome().thresholds] == [True, False]


def test_the_tables_show_the_figures():
    body = outcome().body
    assert "| 5 | 300 | 525 | 1.75 |" in body
    assert "| 12 | 100 | 130 |" in body
    assert "| 2 | 600 | 1.97 |" in body
