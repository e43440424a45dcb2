"""Plans of chaos runs, and what may be combined in them."""

import itertools
import random
import shlex
from pathlib import Path

import msgspec
import pytest

from raftq.chaos.checkers import WORKLOADS
from raftq.chaos.checkers.workload import Op, OpResult, Sleep, Steps
from raftq.chaos.clusters.packets.layouts import Layout
from raftq.chaos.nemeses import NEMESES, choose_mix, parse_nemesis
from raftq.chaos.plan import Plan, check_names
from raftq.chaos.run_matrix import BEGIN, END, plans

pytestmark = pytest.mark.sweep

PAGE = Path(__file__).parents[2] / "chaos" / "DESIGN.md"


def test_the_matrix_has_a_place_in_the_document() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert text.index(BEGIN) < text.index(END)


def test_the_matrix_is_of_forty_runs_and_more_of_both_clusters() -> None:
    found = list(plans(30))
    for plan in found:
        check_names(plan)
    assert len({plan.command for plan in found}) == len(found) >= 40
    assert {plan.cluster for plan in found} == {"local", "docker"}
    assert {plan.workload for plan in found} == set(WORKLOADS)


def test_a_nemesis_may_have_a_target() -> None:
    assert parse_nemesis("kill:leader") == ("kill", NEMESES["kill"], "leader")
    assert parse_nemesis("kill")[2] is None
    for wrong in ("kill:nobody", "rain"):
        with pytest.raises(ValueError, match=r"there is no nemesis|a target is one of"):
            parse_nemesis(wrong)


def test_an_unknown_workload_is_refused() -> None:
    with pytest.raises(ValueError, match="there is no workload"):
        check_names(Plan(workload="nothing", nemeses=("none",), cluster="local", seconds=1, seed=1))


def test_an_older_version_is_refused_where_nothing_upgrades_it() -> None:
    plan = Plan(workload="queue", nemeses=("kill",), cluster="local", seconds=1, seed=1, upgrade_from="python")
    with pytest.raises(ValueError, match="--nemesis upgrade"):
        check_names(plan)
    for nemesis in ("upgrade", "mixed"):
        check_names(msgspec.structs.replace(plan, nemeses=("kill", nemesis)))


def test_the_command_that_repeats_a_run_names_the_older_version() -> None:
    plan = Plan(
        workload="queue", nemeses=("upgrade",), cluster="local", seconds=9, seed=1, upgrade_from="/an older/python"
    )
    assert shlex.split(plan.command)[-2:] == ["--upgrade-from", "/an older/python"]


def test_the_command_that_repeats_a_run_names_the_nodes_and_commands_of_other_machines() -> None:
    urls, commands = {"n1": "https://one:7701"}, {"kill": "ssh {host} reboot -f"}
    plan = Plan(workload="queue", nemeses=("kill",), cluster="remote", seconds=9, seed=1, urls=urls, commands=commands)
    assert shlex.split(plan.command)[-4:] == ["--node", "n1=https://one:7701", "--kill", "ssh {host} reboot -f"]
    check_names(plan)
    with pytest.raises(ValueError, match="each node's URL"):
        check_names(msgspec.structs.replace(plan, urls={}))


@pytest.mark.parametrize("workload", WORKLOADS)
def test_clients_do_the_same_by_the_same_seed(workload: str) -> None:
    """The steps are equal as long as the answers are."""
    for _, script in WORKLOADS[workload].clients.values():
        first, second = (_steps(script("c0", random.Random(3))) for _ in range(2))
        assert first == second
        assert any(isinstance(step, Op) for step in first)


def _steps(steps: Steps) -> list[Op | Sleep]:
    """Return the first steps, with a successful empty answer to each."""
    done = [next(steps)]
    for _ in itertools.repeat(None, 20):
        try:
            done.append(steps.send(OpResult("ok")))
        except StopIteration:
            break
    return done


def test_only_one_of_simultaneous_faults_replaces_a_node() -> None:
    """Two such faults would wait for each other forever."""
    for seed in range(200):
        drawn = choose_mix(list(NEMESES.values()), random.Random(seed))
        assert sum("data" in nemesis.needs for nemesis in drawn) <= 1
        assert drawn


@pytest.mark.parametrize(
    ("cluster", "network", "error"),
    [
        ("local", Layout("moon"), "there is no network moon"),
        ("local", Layout("zones", float("nan")), "--loss-percent must be"),
        ("docker", Layout("zones"), "needs --cluster local"),
    ],
)
def test_an_impossible_network_is_refused(cluster: str, network: Layout, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        check_names(Plan(workload="queue", nemeses=(), cluster=cluster, seconds=1, seed=1, network=network))
