"""`PauseQueue(group=True)`: only the message's group waits."""

from typing import Any

import pytest

from raftq import AsyncClient, Client, Delivery, PauseQueue, Refused, Worker
from raftq.client import pauses
from raftq.testing import Recorder
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work
from tests.worker.processes.pool_helpers import Load, load  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "_unpaused_group_warnings", set())
    monkeypatch.setattr(pauses, "_log", pauses.RateLimitedLog(pauses.Log("raftq.worker")))


async def start(client: AsyncClient, groups: str, **settings: Any) -> None:
    """Enqueue one message for each letter of `groups`. A space stands for a message without a group key."""
    await client.define_queue(QUEUE, {"max_leased_per_group": 4} | settings)
    for group in groups:
        await client.queue(QUEUE).enqueue(group, group=group.strip() or None)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [text for text in caplog.messages if "cannot pause a group" in text]


@pytest.mark.sweep
@pytest.mark.parametrize(("prefix", "process"), [("async ", False), ("", False), ("", True)])
async def test_a_handler_pauses_only_its_group(
    node: Node,
    client: AsyncClient,
    load: Load,  # noqa: F811 - the imported fixture
    prefix: str,
    process: bool,
) -> None:
    await start(client, "aaaaabbb")
    worker = load(f"""
from raftq import Delivery, PauseQueue

@worker.handler("jobs", concurrency=1, prefetch=5, retries=0, dead_letter_queue="dead", process={process})
{prefix}def sync(group: str, delivery: Delivery) -> None:
    if delivery.id.endswith("-1") and delivery.deliveries == 1:
        raise PauseQueue("600", group=True)
""").worker
    worker.urls = client
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 3 and not node.replica.stale().sums()["leased"])
        stats = await client.stats(QUEUE)
        assert (stats["ready"], stats["paused"], worker.counts.ended[QUEUE, "paused"]) == (5, False, 1)
        node.replica.later(600)
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 8)


async def test_a_bulk_handler_pauses_only_the_group_for_which_it_raises(node: Node, client: AsyncClient) -> None:
    await start(client, "abab")
    worker, calls = Worker(client), []

    @worker.bulk_handler(QUEUE, size=4)
    async def sync(groups: list[str]) -> None:
        calls.append("".join(groups))
        if "a" in groups:
            raise PauseQueue(600, group=True)

    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 2 and worker.counts.ended[QUEUE, "paused"] == 2)
    assert calls[:2] == ["abab", "aa"]
    assert list(node.replica.stale().paused_groups(f"default/{QUEUE}", 10)) == ["a"]


@pytest.mark.sweep
async def test_a_bulk_handler_gets_each_group_of_a_split_list_once_however_many_are_paused(
    node: Node, client: AsyncClient
) -> None:
    await start(client, keys := "abcdefghijXY")
    worker, calls = Worker(client), []

    @worker.bulk_handler(QUEUE, size=len(keys))
    async def sync(groups: list[str]) -> None:
        calls.append("".join(groups))
        if not calls[-1].isupper():
            raise PauseQueue(600, group=True)

    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 2 and worker.counts.ended[QUEUE, "paused"] == 10)
    assert calls == [keys, *keys]


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["client", "stream", "delivery", "block"])
@pytest.mark.parametrize("partitions", [None, 3])
async def test_each_release_pauses_the_group(node: Node, client: AsyncClient, how: str, partitions: int | None) -> None:
    await start(client, "aa", partitions=partitions)
    async with client.queue(QUEUE).consume(prefetch=0) as consumer:
        delivery = await anext(consumer)
    if how == "client":
        await client.release(QUEUE, [delivery.receipt], pause_seconds=86_400, pause_group="a")
    elif how == "stream":
        async with client.stream() as stream:
            await stream.release(QUEUE, [delivery.receipt], pause_seconds=86_400, pause_group="a")
    elif how == "delivery":
        await delivery.release(pause_seconds=86_400, pause_group=True)
    else:
        with pytest.raises(ExceptionGroup):
            async with delivery:
                raise ExceptionGroup("", [PauseQueue(86_400, group=True), PauseQueue(1, group=True)])
    await client.queue(QUEUE).enqueue("b", group="b")
    node.replica.later(3_000)
    assert [message.body for message in await client.lease(QUEUE, max=9, lease_seconds=3_000)] == ["b"]
    node.replica.later(600)
    assert [message.failures for message in await client.lease(QUEUE, max=9)] == [0, 0]


@pytest.mark.parametrize(
    ("groups", "limit", "reason"), [("aaa", None, "has no max_leased_per_group"), ("   ", 4, "has no group key")]
)
async def test_a_group_that_cannot_pause_delays_the_message_with_one_warning(
    node: Node,
    client: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    groups: str,
    limit: int | None,
    reason: str,
) -> None:
    await start(client, groups, max_leased_per_group=limit)
    async with client.queue(QUEUE).consume(prefetch=0) as consumer:
        for _ in range(2):
            await (await anext(consumer)).release(pause_seconds=600, pause_group=True)
    stats = await client.stats(QUEUE)
    assert (stats["paused"], stats["delayed"]) == (False, 2)
    [warning] = warnings(caplog)
    assert reason in warning


@pytest.mark.parametrize("is_bulk", [False, True])
def test_the_recorder_pauses_only_the_group(is_bulk: bool) -> None:
    worker, done, throttled = Worker(), list[str](), {"a"}

    def call(groups: list[str]) -> None:
        if throttled.intersection(groups):
            raise PauseQueue(600, group=True)
        done.extend(groups)

    def call_one(group: str, _delivery: Delivery) -> None:
        call([group])

    worker.bulk_handler(QUEUE, size=9)(call) if is_bulk else worker.handler(QUEUE)(call_one)
    with Recorder() as recorder, Client() as client:
        queue = client.queue(QUEUE)
        for group in "abcab":
            queue.enqueue(group, group=group)
        queue.pause(group="c")
        recorder.work(worker, seconds=1)
        throttled.clear()
        recorder.work(worker, seconds=598)
        assert done == ["b", "b"]
        recorder.work(worker)
        assert done == ["b", "b", "a", "a"]
        queue.resume(group="c")
        recorder.work(worker)
        assert done[4:] == ["c"]


def test_the_recorder_delays_only_the_message_in_a_queue_without_the_limit(caplog: pytest.LogCaptureFixture) -> None:
    worker, done = Worker(), []

    @worker.handler(QUEUE)
    def call(number: int, delivery: Delivery) -> None:
        if number == 1 and delivery.deliveries == 1:
            raise PauseQueue(600, group=True)
        done.append(number)

    with Recorder() as recorder, Client() as client:
        client.define_queue(QUEUE, {"fair": True})
        for number in (1, 2):
            client.queue(QUEUE).enqueue(number, group="a")
        recorder.work(worker)
        with pytest.raises(Refused, match="max_leased_per_group"):
            client.pause(QUEUE, group="a")
    assert (done, len(warnings(caplog))) == ([2, 1], 1)
