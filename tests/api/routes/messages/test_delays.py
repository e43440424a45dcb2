"""Every request that accepts a delay accepts up to 366 days."""

from typing import Any

import pytest

from tests.api.conftest import Client

YEAR = 366 * 86_400
MESSAGE = {"body": 1, "delay_seconds": YEAR}
SETTLED = {"receipts": ["2.1.0"], "delay_seconds": YEAR}


@pytest.mark.parametrize(
    ("method", "path", "given"),
    [
        ("POST", "/v1/queues/jobs/messages", MESSAGE),
        ("POST", "/v1/queues/jobs/messages", {"messages": [MESSAGE]}),
        ("POST", "/v1/topics/news/messages", MESSAGE),
        ("PUT", "/v1/schedules/yearly", {"queue": "jobs", "interval_seconds": 60, "message": MESSAGE}),
        ("PATCH", "/v1/queues/jobs", {"delay_seconds": YEAR}),
        ("PATCH", "/v1/queues/jobs", {"backoff": {"initial_seconds": 1, "max_seconds": YEAR}}),
        ("POST", "/v1/queues/jobs/nack", SETTLED),
        ("POST", "/v1/queues/jobs/release", SETTLED),
        ("POST", "/v1/transactions", {"operations": [{"enqueue": {"queue": "jobs", "messages": [MESSAGE]}}]}),
        ("POST", "/v1/transactions", {"operations": [{"nack": {"queue": "jobs", **SETTLED}}]}),
        ("POST", "/v1/transactions", {"operations": [{"release": {"queue": "jobs", **SETTLED}}]}),
    ],
)
async def test_a_delay_of_a_year_is_accepted_and_a_longer_one_refused(
    client: Client, method: str, path: str, given: Any
) -> None:
    await client("PUT", "/v1/topics/news")
    await client.enqueue("a")
    await client.lease()
    assert (await client(method, path, given)).status in (200, 201)
    refused = await client(method, path, _longer(given))
    assert refused.status == 422
    assert refused.json["field"].endswith(("delay_seconds", "max_seconds"))


def _longer(given: Any) -> Any:
    """Return the request with a delay that is a second too long."""
    if isinstance(given, dict):
        return {name: _longer(value) for name, value in given.items()}
    return [_longer(one) for one in given] if isinstance(given, list) else YEAR + 1 if given == YEAR else given
