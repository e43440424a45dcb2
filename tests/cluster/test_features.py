"""Some commands of `features.toml` succeed; `make test SUITE=compared` runs all of them."""

import pytest

from raftq.node.local.local_cluster import LocalCluster
from tests.cluster.features import features, run

pytestmark = pytest.mark.extended

SOME = ("Consume by topic and group", "Retries with a limit", "Filters of a subscription", "Redrive", "Put a line")


@pytest.mark.usefixtures("lasting_leader")
def test_some_commands_succeed(cluster: LocalCluster) -> None:
    for name in SOME:
        feature = next(feature for feature in features() if feature.name.startswith(name))
        works, printed = run(feature.command, cluster.url("n2"))
        assert works, printed


def test_a_command_fails_when_its_feature_is_missing(cluster: LocalCluster) -> None:
    works, printed = run("curl -fsS $RAFTQ_URL/v1/no-such-route | grep -c .", cluster.url("n1"))
    assert not works
    assert "404" in printed
