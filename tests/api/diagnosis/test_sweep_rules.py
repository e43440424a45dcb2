"""A sweep that the leader holds back."""

from raftq.queues.commands import Expire
from tests.api.diagnosis.old_clusters_helpers import causes


async def test_forget_does_not_force_a_paused_sweep_which_is_reported_after_an_hour(client, monkeypatch):
    monkeypatch.setattr("raftq.api.archive.routes._SWEEP_SECONDS_MAX", 0.1)
    monkeypatch.setattr("raftq.api.diagnosis.cause_finder._CACHE_SECONDS", 0)
    await client.enqueue(1, 2)
    [leased] = (await client("POST", "/v1/queues/jobs/lease", {"max": 1})).json["messages"]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [leased["receipt"]]})
    assert (await client("POST", "/v1/queues/jobs/archive/forget")).json["applied"] == "unknown"
    for minutes in (120, *[10] * 6):  # time without a search does not count
        assert await causes(client, "overdue-sweep") == []
        client.replica.clock_ms += minutes * 60_000
    [cause] = await causes(client, "overdue-sweep")
    assert cause["level"] == "look"
    client.replica.apply(Expire())
    assert await causes(client, "overdue-sweep") == []
