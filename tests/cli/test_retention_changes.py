"""No command shortens a retention so that stored messages are discarded, unless it has `--discard`."""

import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq.api.routes import retention_preview
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.node.exit_codes import Exit
from raftq.replication.commands import Void
from tests.cli.conftest import Ended, Raftq

HOUR = 3600


@pytest.fixture
async def client(raftq: Raftq) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(raftq.node.url) as client:
        yield client


async def fail_one(client: AsyncClient, queue: str = "jobs") -> None:
    await client.queue(queue).enqueue("failed")
    await client.reject(queue, [message.receipt for message in await client.lease(queue)])


async def retain(raftq: Raftq, duration: str, *options: str, queue: str = "jobs") -> Ended:
    ended = await raftq("queues", "set", queue, "--retention-seconds", duration, *options)
    raftq.node.replica.later(1)
    return ended


async def ready(client: AsyncClient, *queues: str) -> list[int]:
    return [(await client.stats(queue))["ready"] for queue in queues]


@pytest.mark.sweep
async def test_a_shorter_retention_discards_jobs_and_dead_letters_only_with_the_flag(
    raftq: Raftq, client: AsyncClient
) -> None:
    await fail_one(client)
    await client.queue("jobs").enqueue("waiting")
    raftq.node.replica.later(2 * HOUR)

    refused = await retain(raftq, "2", "--lease-seconds", "7")
    assert (refused.code, refused.error.count("DISCARDS up to 1 "), "jobs.dead" in refused.error) == (
        Exit.USAGE,
        2,
        True,
    )
    assert (await client.queue_settings("jobs"))["lease_seconds"] != 7

    assert (await retain(raftq, "3h")).code == 0
    assert await ready(client, "jobs", "jobs.dead") == [1, 1]

    assert (await retain(raftq, "2", "--discard")).code == 0
    assert await ready(client, "jobs", "jobs.dead") == [0, 0]


@pytest.mark.sweep
async def test_a_longer_retention_or_a_dead_letter_queue_needs_no_flag(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("jobs", {"retention_seconds": 3 * HOUR})
    await client.enqueue("jobs", [NewMessage(body="running"), NewMessage(body="waiting")])
    await client.lease("jobs", lease_seconds=4 * HOUR)
    raftq.node.replica.later(2 * HOUR)

    assert (await retain(raftq, "4h")).code == 0
    assert (await retain(raftq, "1h", "--dead-letter-queue", "expired")).code == 0
    assert await ready(client, "jobs", "expired") == [0, 1]

    refused = await raftq("queues", "set", "jobs", "--dead-letter-queue", "default")
    assert (refused.code, "add --discard" in refused.error) == (Exit.USAGE, True)


async def test_a_queue_that_is_only_named_like_dead_letters_needs_no_flag(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("jobs")
    await client.queue("jobs.dead").enqueue("of another program")
    raftq.node.replica.later(2 * HOUR)

    assert ((await retain(raftq, "1h")).code, await ready(client, "jobs.dead")) == (0, [1])


async def test_dead_letters_follow_their_source_again_only_with_the_flag(raftq: Raftq, client: AsyncClient) -> None:
    await fail_one(client)
    assert (await retain(raftq, "7d", queue="jobs.dead")).code == 0
    raftq.node.replica.later(2 * HOUR)

    assert (await retain(raftq, "1h")).code == 0
    assert (await retain(raftq, "default", queue="jobs.dead")).code == Exit.USAGE
    assert await ready(client, "jobs.dead") == [1]


async def test_creating_a_deleted_queue_discards_its_dead_letters_only_with_the_flag(
    raftq: Raftq, client: AsyncClient
) -> None:
    await fail_one(client)
    await client.delete_queue("jobs")
    raftq.node.replica.later(2 * HOUR)

    create = "queues", "create", "jobs", "--retention-seconds", "1h"
    assert "DISCARDS up to 1 dead letter in jobs.dead" in (await raftq(*create)).error
    assert (await raftq(*create, "--discard")).code == 0


async def test_apply_gives_dead_letters_their_own_retention_before_their_source_gets_a_shorter_one(
    raftq: Raftq, client: AsyncClient
) -> None:
    async def apply(of_dead_letters: str, of_jobs: str) -> Ended:
        queues = f'[queues.jobs]\nretention_seconds = "{of_jobs}"\n[queues."jobs.dead"]\n'
        (raftq.folder / "queues.toml").write_text(f'name = "shop"\n{queues}retention_seconds = "{of_dead_letters}"')
        return await raftq("apply", "queues.toml", "--yes", "--json")

    await fail_one(client)
    raftq.node.replica.later(2 * HOUR)

    assert [change["name"] for change in (await apply("7d", "5h")).json["changes"]] == ["jobs.dead", "jobs"]
    assert (await apply("default", "1h")).code == Exit.USAGE


async def test_messages_whose_age_is_unknown_count_as_too_old(
    raftq: Raftq, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.enqueue("busy", [NewMessage(body=1)] * (RECORDS_PER_STEP + 1))
    await client.lease("busy", max=RECORDS_PER_STEP + 1)
    monkeypatch.setattr(retention_preview, "SEARCH_SECONDS_MAX", 0)
    assert "their age could not be read" in (await retain(raftq, "1h", queue="busy")).error

    monkeypatch.setattr(retention_preview, "SEARCH_SECONDS_MAX", 600)
    assert (await retain(raftq, "1h", queue="busy")).code == 0

    await fail_one(client)
    raftq.node.replica.apply(Void(48, "queue default/jobs.dead", "KeyError", "leases.py:1", "0.18.0"))
    assert "1 dead letter in jobs.dead" in (await retain(raftq, "1h")).error


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
async def test_a_change_discards_at_once_exactly_if_its_preview_says_so(
    raftq: Raftq, client: AsyncClient, seed: int
) -> None:
    rng = random.Random(seed)
    replica = raftq.node.replica

    def discarded() -> int:
        return replica.stale().sums()["discarded"]

    await client.define_queue("jobs", {"partitions": rng.choice([None, 2])})
    for _ in range(15):
        await fail_one(client)
        if replica.stale().queue("default/jobs.dead") and rng.random() < 0.3:
            await fail_one(client, "jobs.dead")
        await client.queue("jobs").enqueue("waiting")
        replica.later(rng.choice([10, 1000]))
        replica.later(1)

        queue = rng.choice([name for name in ("jobs", "jobs.dead") if replica.stale().queue(f"default/{name}")])
        settings = {
            "retention_seconds": rng.choice([None, 500.5, 2500.5]),
            "dead_letter_queue": rng.choice([None] * 4 + ["other", f"{queue}.dead"]),
        }
        query = "&".join(f"{name}={value}" for name, value in settings.items() if value)
        preview = await client.read(f"/v1/queues/{queue}/retention?{query}", dict[str, Any])

        before = discarded()
        await client.change_queue(queue, settings)
        replica.later(0.002)
        assert preview["discards"] == (discarded() > before), (queue, settings, preview)
