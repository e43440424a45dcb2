"""The operators of a simulated cluster: which machines they switch off, and which they add."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.chaos.simulation.faults import Fault
from raftq.chaos.simulation.run_results import Options
from raftq.chaos.simulation.simulation import Simulation
from raftq.replication.disk_space import min_free_bytes
from raftq.storage.log_format import Record

pytestmark = pytest.mark.sweep


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Simulation]:
    """Return five nodes without faults, with n5 as the leader or not."""
    simulation = Simulation(1, Options(nodes=5), tmp_path, None)
    for name in list(simulation.nodes)[:5]:
        simulation.nodes[name].start()
    until(simulation, lambda: simulation.leader() is not None and simulation.members() != [])
    until(simulation, lambda: simulation.is_member("n5", simulation.nodes["n5"].uuid))
    yield simulation
    simulation.close()


def until(simulation: Simulation, reached: object) -> None:
    assert callable(reached)
    for _ in range(200):
        if reached():
            return
        simulation.scheduler.run(simulation.scheduler.now + 0.1)
    raise AssertionError("it did not come to that within 20 simulated seconds")


def test_the_name_of_a_member_that_was_switched_off_is_not_given_to_a_new_machine(run: Simulation) -> None:
    """An operator that did so removed the member, and switched off the machine that was to replace it."""
    gone = run.nodes["n5"]
    gone.kill()
    gone.name_in_use = False
    run.nemesis._swap("n2")
    until(run, lambda: "n2" not in run.members() and run.nemesis.pending_tasks is None)
    assert not gone.up
    assert run.nodes["m1"].up
    assert sorted(run.members()) == ["m1", "n1", "n3", "n4", "n5"]


def test_a_removal_does_not_switch_off_the_folder_that_waits_to_come_back(run: Simulation) -> None:
    back = run.nodes["n5"]
    back.kill()
    back.wipe()
    back.join = True
    back.start()
    run.nemesis._shrink("n5")
    until(run, lambda: "n5" not in run.members())
    run.scheduler.run(run.scheduler.now + 5.0)  # it would be switched off within 3 s
    assert back.up
    assert back.name_in_use


def test_the_minority_that_stays_down_is_one_after_a_removal_that_was_asked_for(run: Simulation) -> None:
    assert len(run._choose_minority(largest=True)) == 2
    run.nemesis._shrink("n1")
    assert run.members() == ["n1", "n2", "n3", "n4", "n5"]
    assert len(run._choose_minority(largest=True)) == 1


def test_a_minority_keeps_wrong_clocks_while_the_leader_is_replaced_until_all_is_healed(run: Simulation) -> None:
    def wrong() -> int:
        return sum(abs(node.clock.wall() - node.true_wall_time()) > 1.0 for node in run.nodes.values())

    before = run.leader()
    assert before is not None
    run.nemesis.inject_persistent(Fault(0.0, "wrong_clocks", {"seconds": 5.0}))
    until(run, lambda: before.id not in run.members())
    assert wrong() == 2
    run.nemesis.heal()
    assert wrong() == 0


def test_links_stay_full_until_all_is_healed(run: Simulation) -> None:
    before = run.network.bytes_per_second
    run.nemesis.inject_persistent(Fault(0.0, "full_links", {"bytes_per_second": 50_000}))
    run.scheduler.run(run.scheduler.now + 20.0)
    assert run.network.bytes_per_second == 50_000
    run.nemesis.heal()
    assert run.network.bytes_per_second == before


def test_a_disk_that_is_nearly_full_has_no_room_when_the_log_has_grown(run: Simulation) -> None:
    node = run.leader()
    assert node is not None
    assert node.replica is not None
    environment = node.replica.environment
    run.nemesis._fill_disk(node.id, 5.0, 10_000)
    assert environment.free_bytes() == min_free_bytes(1) + 10_000
    environment.log.append(Record(environment.log.last + 1, [(node.term, bytes(20_000))], {}))
    assert environment.free_bytes() < min_free_bytes(1)
