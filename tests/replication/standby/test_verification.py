"""Verifications in a cluster with standbys."""

from tests.replication.standby.standby_cluster import cluster_with_standby, peer
from tests.support.waiting import until


async def test_a_single_voter_does_not_overrule_its_standbys_and_the_verification_fails(tmp_path):
    async with cluster_with_standby(tmp_path, 1, verify_interval=0) as cluster:
        await cluster.add_standby("dr2")
        voter = cluster.running["n1"]
        voter._lags.report()
        nodes = cluster.running.values()
        await until(lambda: all(peer(node, name).lag_seconds is not None for node in nodes for name in ("dr1", "dr2")))
        voter._applier.overlay.put(b"only here", b"wrong")
        result = await voter._verifier.run()
        assert (result.result, result.nodes["n1"]) == ("failed", "undecided")
        await until(lambda: not any(node.status().verification.running for node in nodes))
        assert not cluster.fatal
