"""A node shuts down when it reads damaged data, also outside an HTTP request."""

from unittest.mock import Mock, patch

import pytest

from raftq.api.monitoring.diagnosis_routes import cause_labels
from raftq.queues.views.view import View
from raftq.replication.verification_results import VerificationStatus
from raftq.storage.errors import EnvironmentDamaged
from tests.api.conftest import Serve
from tests.api.fake_node import LocalNode, LocalReplica
from tests.api.streams.stream_handler_helpers import opener, put

DAMAGE = EnvironmentDamaged("bad page")


@pytest.fixture
def fail(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(LocalNode, "fail", mock := Mock())
    return mock


async def test_damage_that_a_background_scan_finds_is_reported_to_the_node(monkeypatch, serve: Serve) -> None:
    monkeypatch.setattr(LocalNode, "on_scan_failed", fail := Mock())
    client = await serve()
    await client("POST", "/v1/queues/jobs/messages", {"body": 1})
    with patch.object(View, "diagnostics", side_effect=DAMAGE):
        assert await cause_labels(client.node.api.shared, 60) is None
    fail.assert_called_with(DAMAGE)


async def test_a_node_that_cannot_scan_its_queues_still_says_why(monkeypatch, serve: Serve) -> None:
    monkeypatch.setattr(LocalNode, "on_scan_failed", Mock())
    client = await serve()
    await client("POST", "/v1/queues/jobs/messages", {"body": 1})
    status = client.replica.status()
    status.verification = VerificationStatus(corrupt={status.node_id: 1})
    client.replica.status = lambda: status
    with patch.object(View, "diagnostics", side_effect=DAMAGE):
        assert [cause["type"] for cause in (await client("GET", "/v1/causes")).json["causes"]] == ["damaged-node"]


async def test_damage_that_a_stream_finds_stops_the_node(fail: Mock, serve: Serve) -> None:
    async with opener() as connect:
        stream = await connect(await serve())
        with patch.object(LocalReplica, "propose", side_effect=DAMAGE):
            [problem] = await stream.ask(put(1))
    assert problem["status"] == 500
    fail.assert_called_with(DAMAGE)
