from typing import Any

import pytest

from tests.api.conftest import Client
from tests.api.streams.stream_handler_helpers import JSON, opener

JOBS = "/v1/queues/jobs"
each_way = pytest.mark.parametrize("way", ["route", "stream", "transaction"])


async def nack(client: Client, way: str, *messages: Any, verb: str = "nack", **fields: Any) -> Any:
    """Nack the messages, and return the response or the problem."""
    given = {"queue": "jobs", "receipts": [message["receipt"] for message in messages], **fields}
    if way == "stream":
        async with opener(JSON) as connect:
            return (await (await connect(client)).ask({"op": verb, **given}))[0]
    if way == "transaction":
        return (await client("POST", "/v1/transactions", {"operations": [{verb: given}]})).json
    del given["queue"]
    return (await client("POST", f"{JOBS}/{verb}", given)).json
