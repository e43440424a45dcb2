"""Commands that are newer than the cluster's machine version never reach the log, where they would stop older nodes."""

import pytest

from raftq.queues.commands import Nack
from tests.api.conftest import Client
from tests.api.streams.stream_handler_helpers import JSON, opener


@pytest.mark.parametrize("way", ["route", "stream", "transaction"])
async def test_no_way_leads_a_later_command_into_the_log(
    client: Client, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    await client.enqueue("a")
    [message] = await client.lease()
    receipts = {"receipts": [message["receipt"]]}
    monkeypatch.setattr(Nack, "since", 99)
    monkeypatch.setattr(Nack, "feature_name", "Nacks")
    before = client.replica.index
    if way == "stream":
        async with opener(JSON) as connect:
            [problem] = await (await connect(client)).ask({"op": "nack", "queue": "jobs", **receipts})
    elif way == "route":
        problem = (await client("POST", "/v1/queues/jobs/nack", receipts)).json
    else:
        operations = [{"nack": {"queue": "jobs", **receipts}}]
        problem = (await client("POST", "/v1/transactions", {"operations": operations})).json
    assert (problem["status"], problem["reason"]) == (409, "version")
    assert problem["detail"].startswith("Nacks need this version on every node: upgrade the older nodes")
    assert client.replica.index == before, "nothing was proposed"
