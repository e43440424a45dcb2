"""A program can read the settings of a paused queue, change one, and send them all back."""

import pytest

from tests.api.conftest import Serve

QUEUE = "/v1/queues/jobs"


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
@pytest.mark.parametrize("pause", [{}, {"seconds": 60}], ids=["until resumed", "timed"])
async def test_settings_that_are_sent_back_keep_the_pause_and_its_end(
    serve: Serve, method: str, pause: dict[str, int]
) -> None:
    client = await serve()
    await client("PUT", QUEUE, {})
    settings = (await client("POST", f"{QUEUE}/pause", pause)).json | {"max_failures": 5}
    del settings["name"]
    assert (await client(method, QUEUE, settings)).json == settings | {"name": "jobs"}
    client.replica.later(60)
    assert (await client(method, QUEUE, settings)).json["paused"] == (not pause)
    await client("POST", f"{QUEUE}/pause", pause)
    assert (await client(method, QUEUE, settings | {"paused": False})).json["paused"] is False
