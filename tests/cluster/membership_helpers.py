from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from raftq.client.models import Cluster
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.load import Load
from tests.cluster.up import Up

#: Requests that succeed before and after each change.
SOME = 200


@contextmanager
def load_on(running: Up, again: Load | None = None) -> Iterator[Load]:
    """Run clients before, during and after the block. again: continue with the messages of an earlier block."""
    load = again or Load([node.api_url for node in running.nodes()], seed=1)
    load.start()
    try:
        load.wait_for(SOME)
        yield load
        load.wait_for(SOME)
    finally:
        load.end()
    assert load.failed == []
    load.check()


def cluster_of(running: Up) -> Cluster:
    """Return the cluster as the leader sees it."""

    def found() -> Cluster | None:
        known = [(node.id, http_probe.cluster_status(node.api_url)) for node in running.nodes()]
        return next((msgspec.convert(each, Cluster) for node, each in known if each and each["leader"] == node), None)

    return wait_until(found, 90, "a leader")


def leader(running: Up) -> str:
    return wait_until(lambda: cluster_of(running).leader, 90, "a leader")


def voters(running: Up) -> list[str]:
    return [member.id for member in cluster_of(running).nodes if member.voter]


def assert_equal(running: Up) -> None:
    digests = ask("GET", f"{running.nodes()[0].api_url}/v1/cluster/digest").json()["nodes"]
    assert sorted(digests) == sorted(node.id for node in running.nodes())
    assert None not in digests.values()
    assert len(set(digests.values())) == 1
