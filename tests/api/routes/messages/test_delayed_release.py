"""A release with a delay makes messages ready later without counting a failure, in a route, stream or transaction."""

import pytest

from raftq.queues.commands import Release
from tests.api.conftest import Client
from tests.api.routes.messages.nack_reasons_helpers import JOBS, each_way, nack


@pytest.mark.sweep
@each_way
async def test_a_released_message_comes_again_after_the_delay_without_a_failure(client: Client, way: str) -> None:
    await client.enqueue("a")
    await nack(client, way, *await client.lease(), verb="release", delay_seconds=60)
    client.replica.later(59)
    assert await client.lease() == []
    client.replica.later(1)
    [again] = await client.lease()
    assert (again["deliveries"], again["failures"]) == (2, 0)


@pytest.mark.parametrize("fields", [{}, {"delay_seconds": None}, {"delay_seconds": 0}, {"delay_seconds": 0.0001}])
async def test_a_release_without_a_delay_is_the_released_command(client: Client, fields: dict[str, float]) -> None:
    await client.enqueue("a")
    await nack(client, "route", *await client.lease(), verb="release", **fields)
    assert type(client.replica.applied[-1]) is Release
    assert (await client("GET", f"{JOBS}/stats")).json["ready"] == 1
