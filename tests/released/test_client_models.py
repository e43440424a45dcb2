"""Clients of the last release can decode every value that a response of today's nodes may have."""

from pathlib import Path
from typing import Any

import pytest

from raftq.api.http import response_schemas as shown
from raftq.api.inspection.chains.step_list import ChainStep
from raftq.api.monitoring import producers, restart_safety, workers
from tests.client.models_match_api_helpers import PAIRS
from tests.released.client_models import kinds

LINES = [line.split() for line in (Path(__file__).parent / "client_models.txt").read_text().splitlines()]
#: Name of a released model -> the response that it decodes.
RESPONSES: dict[str, Any] = {model.__name__: response for model, response, _ in PAIRS} | {
    "AllManaged": shown.BulkActionResponse,
    "CancellationList": shown.CancellationList,
    "Cancelled": shown.CancelResponse,
    "ChainStep": ChainStep,
    "Changed": shown.RemoveNodeResponse,
    "FailedPart": shown.FailedPart,
    "Job": shown.MessageStatus,
    "Jobs": shown.JobList,
    "Leased": shown.LeaseResponse,
    "Led": shown.TransferResponse,
    "Managed": shown.BulkActionResult,
    "Producers": producers.ProducerList,
    "QueueConsumers": workers.ConsumerList,
    "Restarts": restart_safety.Restarts,
    "TokenPage": shown.TokenPage,
}
#: Models of requests, one that the client fills itself, and those that are checked as parts of others.
NOT_RESPONSES = {"BackedUp", "Backoff", "Condition", "NewMessage", "NextMessage", "QueueSettings", "Schedule"}
NOT_RESPONSES |= {"ArchiveCompleteness", "Halt", "Producer", "Recovery", "Restart", "RunProgress"}
NOT_RESPONSES |= {"AttemptLog", "MessageHold", "NextStep"}


@pytest.mark.parametrize("model", sorted({model for model, *_ in LINES} - NOT_RESPONSES))
def test_a_released_model_can_decode_every_response(model: str) -> None:
    sent = kinds(RESPONSES[model])
    unreadable = {}
    for path, *accepted in (rest for name, *rest in LINES if name == model):
        parent = path.rpartition(".")[0]
        is_field = not path.endswith(("[]", "{}"))
        values = sent.get(path, {"absent"} if is_field and "object" in sent.get(parent, ()) else set())
        refused = {kind for kind in values - {*accepted} if not (kind[0] == "=" and "str" in accepted)}
        if refused := refused & {"absent"} if "any" in accepted else refused:
            unreadable[path] = refused
    assert unreadable == {}
