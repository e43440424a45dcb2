"""`raftq cluster verify`, and how `raftq cluster` and `raftq why` show its result."""

import pytest

from raftq.cli.cluster import cluster_verify
from raftq.node.exit_codes import Exit
from raftq.replication.verification_results import Outcome, Verification, VerificationStatus
from tests.api.diagnosis.helpers import peer
from tests.cli.conftest import Raftq


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("outcome", "code", "shown"),
    [
        ("equal", Exit.STOPPED, "passed"),
        ("differs", Exit.VERIFY_FAILED, "failed (n2: differs)"),
        ("unfinished", Exit.VERIFY_UNFINISHED, "did not finish (n2: unfinished)"),
    ],
)
async def test_the_exit_code_tells_the_result(raftq: Raftq, outcome: Outcome, code: Exit, shown: str) -> None:
    replica = raftq.node.replica
    last = Verification(replica.index + 1, replica.wall_ms() - 3 * 3_600_000, {"n1": "equal", "n2": outcome})
    replica.verification = VerificationStatus(last)
    assert (await raftq("cluster", "verify")).code == code
    assert replica.asked == [("verify",)]
    assert f"last verification of the data: {shown}, 3 h ago\n" in (await raftq("cluster")).out


async def test_an_earlier_result_is_not_taken_for_the_new_one(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_verify, "_IDLE_POLLS_MAX", 1)
    replica = raftq.node.replica
    replica.verification = VerificationStatus(Verification(replica.index, 0, {"n1": "equal"}))
    assert (await raftq("cluster", "verify")).code == Exit.VERIFY_UNFINISHED


async def test_a_damaged_node_does_not_make_a_restart_safe(raftq: Raftq) -> None:
    raftq.node.replica.members = [peer("n2"), peer("n3")]
    raftq.node.replica.verification = VerificationStatus(damaged={"n3": 0})
    assert (await raftq("cluster", "can-restart", "n2")).code == Exit.NEEDED
    assert "n3 has left the cluster, because its data is damaged" in (await raftq("cluster")).out
