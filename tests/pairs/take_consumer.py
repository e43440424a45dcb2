"""The handler `plain take`: a program that takes messages without a lease, as with curl. Its jobs cannot fail."""

from typing import TYPE_CHECKING, Any

import msgspec
import urllib3

from raftq.node.local.polling import wait_until
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


def drain(scenario: Scenario) -> None:
    def is_empty() -> bool:
        while scenario.depth(scenario.queue):
            if not _take(scenario):
                return False
        return True

    wait_until(is_empty, WAIT_SECONDS, "plain takes have emptied the queue")


def _take(scenario: Scenario) -> bool:
    """Handle one message. Return whether there was one."""
    headers = {"Authorization": f"Bearer {scenario.token}", "Raftq-Namespace": scenario.access.namespace}
    with urllib3.PoolManager() as pool:
        response = pool.request("POST", f"{scenario.url}/q/{scenario.queue}/take", headers=headers)
    if response.status == 204:
        return False

    assert response.status == 200, response.data
    is_json = response.headers["Content-Type"] == "application/json"
    text = response.data
    if scenario.rows["send"] in ("SQS", "SNS") and scenario.body_type is not str:  # their bodies are JSON in a string
        text = msgspec.json.decode(text, type=str).encode()
    scenario.attempt(_parse(text, scenario.body_type) if is_json else text)
    return True


def _parse(text: bytes, body_type: Any) -> Any:
    if hasattr(body_type, "model_validate_json"):
        return body_type.model_validate_json(text, by_name=True)
    return msgspec.json.decode(text, type=body_type)
