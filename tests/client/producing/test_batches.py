"""Programs enqueue parts of a batch, and messages that follow other messages."""

import asyncio
from datetime import UTC, datetime
from typing import Any
from unittest.mock import ANY

import pytest

from raftq import AsyncClient, Delivery, NewMessage, NextMessage, Refused, SyncDelivery, Worker
from raftq.api.inspection import pending_batch_parts
from raftq.client.encoding import tracing
from raftq.client.models import Parts
from raftq.queues.commands import AckWithResults
from raftq.replication.replica import DiskReserve
from raftq.worker.failures import queue_setup
from tests.client.fake_nodes import Node
from tests.client.producing.helpers import ack_all
from tests.worker.arguments.helpers import Salted

worker = Worker()


@worker.handler("resize")
def resize(picture: str) -> int:
    return len(picture)


@worker.handler("publish")
async def publish(number: int) -> None: ...


async def test_a_batch_is_closed_at_the_end_of_the_block(client: AsyncClient) -> None:
    async with client.batch("import", then=publish.message(7, priority=5)) as batch:
        await asyncio.gather(*[client.queue("resize").enqueue(f"{at}.png", batch=batch) for at in range(3)])
        await client.enqueue("resize", [NewMessage(body="last.png", batch="import")])
        assert (await batch.wait(0)).state == "open"
    state = await batch.wait(0)
    assert (state.state, state.parts, state.left) == ("closed", 4, 4)
    with pytest.raises(Refused, match="not done"):
        await batch.results()
    waits = asyncio.create_task(batch.wait())
    assert await ack_all(client, "resize") == ["0.png", "1.png", "2.png", "last.png"]
    assert (await waits).acked == 4
    assert await batch.results() == ["0.png", "1.png", "2.png", "last.png"]
    [message] = await client.lease("publish")
    assert (message.body, message.priority) == (7, 5)
    assert [state.name for state in await client.batches(prefix="im")] == ["import"]


async def test_a_batch_stays_open_if_the_block_raises_and_the_next_run_continues_it(client: AsyncClient) -> None:
    async def run(pictures: list[str]) -> None:
        async with client.batch("import", then=[publish.message(7)]) as batch:
            for picture in pictures:
                await client.queue("resize").enqueue(picture, batch=batch, dedup_id=picture)

    with pytest.raises(TypeError, match="cannot contain"):
        await run(["a.png", object()])  # type: ignore[list-item]
    assert (await client.batch("import").wait(0)).state == "open"
    await run(["a.png", "b.png"])
    state = await client.batch("import").wait(0)
    assert (state.state, state.parts) == ("closed", 2)
    with pytest.raises(Refused, match="another batch"):
        await client.batch("import").create()


@pytest.mark.sweep
async def test_all_results_are_read_in_their_order(client: AsyncClient) -> None:
    async with client.batch("many") as batch:
        for start in range(0, 1200, 400):
            await client.enqueue("resize", [NewMessage(body=start + at, batch=batch) for at in range(400)])
    while await ack_all(client, "resize"):
        pass
    assert await batch.results() == list(range(1200))


async def test_a_message_gets_the_result_of_the_one_before_it(client: AsyncClient) -> None:
    then = [publish.with_result(priority=3, then=resize.message("next.png"))]
    await client.queue("resize").enqueue("a.png", then=then)
    for queue, body in [("resize", "a.png"), ("publish", "a.png"), ("resize", "next.png")]:
        assert await ack_all(client, queue) == [body]


async def test_a_trace_continues_in_a_chain_but_does_not_change_a_batch(client: AsyncClient) -> None:
    for number in (1, 2):
        trace = {"traceparent": f"00-{number:032x}-{1:016x}-01"}
        with tracing.continue_trace(trace):
            await client.batch("import", then=resize.message("a.png")).create()
            await client.queue("resize").enqueue("a.png", then=publish.message(1, then=publish.message(2)))
    for queue in ("resize", "publish", "publish"):
        [message] = await client.lease(queue)
        assert message.attributes["traceparent"] == f"00-{1:032x}-{1:016x}-01"
        await client.ack(queue, [message.receipt])


async def test_a_large_integer_can_follow(client: AsyncClient) -> None:
    await client.queue("resize").enqueue(1, then=[publish.with_result(), publish.message(1 << 70)])
    await ack_all(client, "resize")
    assert [message.body for message in await client.lease("publish", max=2)] == [1, 1 << 70]


async def test_a_refused_part_does_not_affect_other_messages(client: AsyncClient) -> None:
    """They share a request."""
    queue, batches = client.queue("resize"), [None, "missing", None]
    answers = await asyncio.gather(*[queue.enqueue(1, batch=batch) for batch in batches], return_exceptions=True)
    assert [isinstance(answer, Refused) for answer in answers] == [False, True, False]


@pytest.mark.sweep
async def test_a_worker_sends_the_results_that_are_needed(client: AsyncClient) -> None:
    """Its queues have no `result_seconds`. Threads and the event loop can read them."""
    worker, found = Worker(client), list[object]()

    @worker.handler("parts")
    async def part(number: int, delivery: Delivery) -> int:
        if number == 3:
            await part.enqueue(9, batch=delivery.batch)
        if number == 9:
            await delivery.transact([resize.message("a.png", priority=3)], result=81)
        return number

    @worker.handler("sums")
    async def add(delivery: Delivery) -> int:
        found.append(delivery.parts)
        return sum(await delivery.results())

    @worker.handler("prints")
    def show(total: int, delivery: SyncDelivery) -> None:
        found.append((total, delivery.parts))
        with pytest.raises(ValueError, match="follows no batch"):
            delivery.results()

    async with client.batch("import", then=add.message(None, then=show.with_result())) as batch:
        for number in range(4):
            await part.enqueue(number, batch=batch)
    await worker.run(until_empty=True)
    assert found == [Parts("import", 5, 0, 0), (87, Parts(None, 1, 0, 0))]
    [message] = await client.lease("resize")
    assert (message.body, message.priority) == ("a.png", 3)


@pytest.mark.sweep
async def test_work_is_not_repeated_when_a_disk_has_no_room_for_its_result(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    worker, calls, propose = Worker(client), list[str](), node.replica.propose
    monkeypatch.setattr(queue_setup, "PAUSE_SECONDS", 0.001)

    @worker.handler("big")
    async def big(name: str) -> str:
        calls.append(name)
        return "x" * 60_000

    @worker.handler("next")
    async def follow(text: str) -> None:
        calls.append(f"{len(text)}")

    refused = iter([True] * 3)

    def without_room(command: Any, *given: Any) -> Any:
        if isinstance(getattr(command, "command", command), AckWithResults) and next(refused, False):
            raise DiskReserve("n1 has little free disk")
        return propose(command, *given)

    monkeypatch.setattr(node.replica, "propose", without_room)
    await big.enqueue("a", then=[follow.with_result()])
    await worker.run(until_empty=True)
    assert calls == ["a", "60000"]
    assert [line for line in caplog.messages if "waits until its result can be stored" in line] == [ANY]


def test_a_message_for_later_is_checked_as_one_that_is_sent() -> None:
    assert resize.message("a.png", group="ada") == NextMessage(queue="resize", body="a.png", group="ada")
    with pytest.raises(TypeError, match="resize takes str, and this body does not fit"):
        resize.message(7)  # type: ignore[call-overload]
    with pytest.raises(TypeError, match=r"resize.message\(\) has no countdown"):
        resize.message("a.png", countdown=1)  # type: ignore[call-overload]
    with pytest.raises(ValueError, match="in `then` cannot have an eta"):
        NewMessage(body=1, then=resize.message("a.png", eta=datetime.now(UTC)))
    with pytest.raises(TypeError, match=r"then takes messages: write then=\[task.message\(...\)\]"):
        NewMessage(body=1, then=resize)  # type: ignore[arg-type]


async def test_a_result_that_no_message_takes_does_not_stop_a_chain(client: AsyncClient) -> None:
    worker = Worker(client, dead_letter_queue="dead")

    @worker.handler("saves")
    async def save() -> object:
        return object()

    await save.enqueue(then=publish.message(7))
    await worker.run(until_empty=True)
    assert await ack_all(client, "publish") == [7]


@pytest.mark.usefixtures("client")
async def test_a_batch_is_continued_with_a_codec_that_encrypts_differently_each_time(node: Node) -> None:
    def then(last: str = "a.png", priority: int = 0) -> list[NextMessage]:
        later = [publish.with_result(), resize.message(last, priority=priority, batch="outer")]
        return [publish.message(7, then=later), NextMessage(queue="files", body=b"\xff")]

    async with AsyncClient(node.url, codec=Salted()) as client:
        await client.batch("outer").create()
        first = await client.batch("import", then=then()).create()
        async with client.batch("import", then=then()):
            pass
        again = await client.batch("import", then=then()).create()
        assert (again.created_at_ms, again.state) == (first.created_at_ms, "done")
        assert (await ack_all(client, "publish"), await ack_all(client, "files")) == ([7], [b"\xff"])
        for other in (then(last="b.png"), then(priority=1), then()[:1]):
            with pytest.raises(Refused, match="another batch"):
                await client.batch("import", then=other).create()


async def test_a_conflict_reveals_no_plain_body(node: Node, client: AsyncClient) -> None:
    await client.batch("import", then=resize.message("secret")).create()
    async with AsyncClient(node.url, codec=Salted()) as other:
        with pytest.raises(Refused, match="another batch") as refusal:
            await other.batch("import", then=NextMessage(queue="resize", body="guess")).create()
    assert refusal.value.fields["encoded_bodies"] == [None]


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 3])
async def test_repeated_parts_of_an_ended_batch_are_duplicates(client: AsyncClient, partitions: int | None) -> None:
    await client.queue("resize").define(partitions=partitions)
    parts = [NewMessage(body=at, batch="import", dedup_id=f"part-{at}", priority=at % 2) for at in range(6)]
    async with client.batch("import", then=publish.message(7)):
        ids = [one.id for one in (await client.enqueue("resize", parts)).messages]
    while await ack_all(client, "resize"):
        pass
    async with client.batch("import", then=publish.message(7)):
        again = (await client.enqueue("resize", parts)).messages
        async with client.stream() as stream:
            streamed = await stream.enqueue("resize", parts[0])
    assert [(one.id, one.duplicate) for one in [*again, streamed]] == [(one, True) for one in [*ids, ids[0]]]
    for new in (NewMessage(body=9, batch="import", dedup_id="new"), NewMessage(body=9, batch="import", priority=5)):
        with pytest.raises(Refused, match="has ended"):
            await client.enqueue("resize", [*parts, new])
    assert (await ack_all(client, "resize"), await ack_all(client, "publish")) == ([], [7])


async def test_a_part_of_an_ended_batch_is_refused_once_its_dedup_id_is_forgotten(client: AsyncClient) -> None:
    await client.queue("resize").define(dedup_window_seconds=0)
    async with client.batch("import") as batch:
        await client.queue("resize").enqueue(1, batch=batch, dedup_id="one")
    await ack_all(client, "resize")
    with pytest.raises(Refused, match="has ended"):
        await client.queue("resize").enqueue(1, batch=batch, dedup_id="one")


async def test_pending_parts_are_listed_with_leased_ones_and_dead_letters_first(client: AsyncClient) -> None:
    await client.queue("resize").define(dead_letter_queue="dead")
    await client.batch("other").create()
    async with client.batch("import") as batch:
        late = await client.queue("later").enqueue("delayed", batch=batch, delay_seconds=600)
        await client.queue("resize").enqueue("of another batch", batch="other")
        for body in ("acked", "rejected", "leased"):
            await client.queue("resize").enqueue(body, batch=batch, then=publish.message(7) if body == "leased" else ())
        await client.queue("resize").enqueue("of no batch", then=publish.message(7, batch=batch))
    _, acked, rejected, leased = await client.lease("resize", max=4)
    await client.ack("resize", [acked.receipt])
    await client.reject("resize", [rejected.receipt])
    pending = await batch.pending()
    found = [(part.queue, part.state, part.dead_letter) for part in pending.parts]
    assert found == [("resize", "leased", False), ("dead", "ready", True), ("later", "delayed", False)]
    assert (pending.parts[0].id, pending.parts[2].id, pending.complete) == (leased.id, late.id, True)
    assert pending.parts[0].worker == (await client.peek("resize", state="leased")).messages[0].worker is not None


async def test_the_search_for_pending_parts_is_bounded(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("many", "hidden"):
        await client.batch(name).create()
    await client.enqueue("resize", [NewMessage(body=at, batch="many", then=publish.message(7)) for at in range(250)])
    await client.queue("resize").enqueue("last", batch="hidden")

    async def found(name: str) -> tuple[int, bool]:
        pending = await client.batch(name).pending()
        return len(pending.parts), pending.complete

    assert (await found("many"), await found("hidden")) == ((10, False), (1, True))
    monkeypatch.setattr(pending_batch_parts, "RECORDS_MAX", 200)
    assert await found("hidden") == (0, False)


async def test_a_batch_that_was_created_before_kinds_were_marked_completes(client: AsyncClient) -> None:
    worker, finished = Worker(client), []

    @worker.handler("books", kind="finish")
    async def finish(book: int) -> None:
        finished.append(book)

    def unmarked(book: int, **options: Any) -> NextMessage:
        return NextMessage(queue="books", body=book, attributes={"kind": "finish"}, **options)

    await client.batch("import", then=unmarked(1, then=unmarked(2))).create()
    with pytest.raises(Refused, match="another batch"):
        await client.batch("import", then=finish.message(3)).create()

    await finish.enqueue(0, batch="import")
    await client.batch("import").close()
    await worker.run(until_empty=True)
    assert finished == [0, 1, 2]
