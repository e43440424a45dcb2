"""The unit of docs/machines.md fits what a node does when it ends."""

from configparser import ConfigParser

import pytest

from raftq.node import config_sources
from raftq.node.exit_codes import Exit, needs_operator
from tests.docs.blocks import ROOT, of

#: Exit codes of commands only: a node never ends with them.
COMMANDS_ONLY = range(Exit.UNAVAILABLE, Exit.STUCK + 1)


@pytest.fixture(scope="module")
def unit():
    [text] = [block.text for block in of(ROOT / "docs" / "machines.md") if block.text.startswith("[Unit]")]
    parser = ConfigParser()
    parser.read_string(text)
    return parser


def test_a_node_starts_with_its_machine(unit):
    assert unit["Install"]["WantedBy"] == "multi-user.target"


def test_a_node_is_restarted_however_often_it_fails(unit):
    """By default, systemd gives up after five failures within 10 seconds."""
    assert unit["Service"]["Restart"] == "on-failure"
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


def test_a_node_that_needs_a_person_is_not_restarted(unit):
    codes = {int(code) for code in unit["Service"]["RestartPreventExitStatus"].split()}
    assert codes == {int(code) for code in Exit if needs_operator(code) and code not in COMMANDS_ONLY}


def test_a_node_has_time_to_stop(unit):
    config = config_sources.load({"node_id": "n1", "cluster_id": "c1", "data": "/data"}, {})
    assert int(unit["Service"]["TimeoutStopSec"]) > config.stop_seconds_max
