"""deploy/compose/node.yml is as hardened as cluster.yml. tests/docker/test_node_yml.py runs it."""

import re

import pytest
import yaml

from raftq.common import units
from raftq.node.settings import config_sources
from tests.release.lock import ROOT

NODE = yaml.safe_load((ROOT / "deploy/compose/node.yml").read_text())["services"]["node"]
CLUSTER_NODE = yaml.safe_load((ROOT / "cluster.yml").read_text())["x-node"]


@pytest.mark.parametrize("option", sorted(CLUSTER_NODE.keys() - {"image", "depends_on"}))
def test_the_node_has_each_option_of_cluster_yml(option: str) -> None:
    assert NODE[option] == CLUSTER_NODE[option]


def test_the_node_has_time_to_stop() -> None:
    config = config_sources.load({"node_id": "n1", "cluster_id": "c1", "data": "/data"}, {})
    assert units.seconds(NODE["stop_grace_period"]) > config.stop_seconds_max


def test_the_image_overrides_no_setting_but_the_data_folder() -> None:
    of_image = re.findall(r"\b(RAFTQ_\w+)=", (ROOT / "Dockerfile").read_text())
    assert [name for name in of_image if NODE["environment"].get(name) != ""] == ["RAFTQ_DATA"]
