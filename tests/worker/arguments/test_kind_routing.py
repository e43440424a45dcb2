"""Several handlers of one queue, each for its kind of messages."""

import asyncio
from dataclasses import dataclass
from typing import Annotated, Any
from unittest.mock import Mock

import msgspec
import pytest
from pydantic import BaseModel

from raftq import AsyncClient, Delivery, Worker
from raftq.client.models import NewMessage
from raftq.queues.commands import ReleaseLater
from raftq.testing import Recorder
from raftq.worker.arguments import kind_routing as kinds_module
from raftq.worker.failures import unfit_jobs
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import at_work

QUEUE = "payments"
MARKED = {"raftq_kind_for": QUEUE}


@dataclass
class Charge:
    order: int


@dataclass
class Refund:
    order: int
    reason: str


class Report(msgspec.Struct):
    day: str


class Plan(BaseModel):
    price: float


def worker_of(client: AsyncClient, got: list[Any], **options: Any) -> tuple[Worker, Any, Any]:
    worker = Worker(client)

    @worker.handler(QUEUE, dead_letter_queue="dead", **options)
    async def charge(body: Charge) -> None:
        got.append(("charge", body))

    @worker.handler(QUEUE, **options)
    async def refund(body: Refund) -> None:
        got.append(("refund", body))

    return worker, charge, refund


async def rejections(client: AsyncClient) -> list[str]:
    found = (await client.queue("dead").peek()).messages
    return sorted(letter.dead_letter.reason for letter in found if letter.dead_letter is not None)


@pytest.mark.sweep
async def test_each_message_goes_to_the_handler_of_its_dataclass(client: AsyncClient) -> None:
    got: list[Any] = []
    worker, charge, refund = worker_of(client, got)

    @worker.handler(QUEUE)
    def report(body: Report) -> None:  # in a thread
        got.append(("report", body))

    @worker.handler(QUEUE)
    async def plan(body: Plan) -> None:
        got.append(("plan", body))

    await refund.enqueue(Refund(1, "broken"), then=charge.message(Charge(2)))
    await client.queue(QUEUE).enqueue(Report("monday"), attributes={"kind": "Report"})
    await plan.enqueue(Plan(price=5))
    kinds = [message.attributes for message in (await client.queue(QUEUE).peek()).messages]
    assert kinds == [{"kind": "Refund", **MARKED}, {"kind": "Report"}, {"kind": "Plan", **MARKED}]
    await worker.run(until_empty=True)
    expected = (
        ("charge", Charge(2)),
        ("plan", Plan(price=5)),
        ("refund", Refund(1, "broken")),
        ("report", Report("monday")),
    )
    assert sorted(got, key=lambda one: str(one[0])) == list(expected)


async def test_a_message_without_a_kind_goes_to_the_only_handler_that_its_body_fits(client: AsyncClient) -> None:
    got: list[Any] = []
    worker, *_ = worker_of(client, got)
    await client.queue(QUEUE).enqueue({"order": 1})
    await client.queue(QUEUE).enqueue(b'{"order": 2, "reason": "late"}', attributes={"kind": "Refund"})
    await worker.run(until_empty=True)
    assert got == [("charge", Charge(1)), ("refund", Refund(2, "late"))]


@pytest.mark.sweep
async def test_a_message_that_no_handler_takes_is_rejected_with_the_reason(client: AsyncClient) -> None:
    got: list[Any] = []
    worker, *_ = worker_of(client, got)
    bodies: list[tuple[Any, dict[str, Any]]] = [
        ({"order": 1}, {"kind": "Chargeback"}),
        ({"id": 1}, {}),
        ({"order": 1, "reason": "late"}, {}),
        ({"order": "x"}, {"kind": "Charge"}),
    ]
    await client.enqueue(QUEUE, [NewMessage(body=body, attributes=attributes) for body, attributes in bodies])
    await worker.run(until_empty=True)
    has = "rejected: payments has handlers for Charge, Refund, and the message has"
    assert await rejections(client) == [
        f"{has} no attribute `kind`, and its body fits Charge, Refund",
        f"{has} no attribute `kind`, and its body fits none of them",
        f"{has} the kind Chargeback",
        "rejected: the body does not fit the handler: Expected `int`, got `str` - at `$.order`",
    ]
    assert got == []


async def test_a_handler_can_name_its_kind(client: AsyncClient) -> None:
    got: list[Any] = []
    worker = Worker(client)

    @worker.handler(QUEUE, kind="charge.refunded", dead_letter_queue="dead")
    async def refunded(event: dict[str, Any]) -> None:
        got.append(event)

    await refunded.enqueue({"id": 1})
    await client.queue(QUEUE).enqueue({"id": 2})
    await client.queue(QUEUE).enqueue({"id": 3}, attributes={"kind": "charge.failed"})
    messages = (await client.queue(QUEUE).peek()).messages
    assert messages[0].attributes == {"kind": "charge.refunded", **MARKED}
    await worker.run(until_empty=True)
    assert got == [{"id": 1}, {"id": 2}]
    assert await rejections(client) == [
        "rejected: payments has handlers for charge.refunded, and the message has the kind charge.failed"
    ]
    with pytest.raises(ValueError, match=r"must be 'charge.refunded', not 'other'"):
        await refunded.enqueue({}, attributes={"kind": "other"})


async def test_a_single_handler_sends_and_takes_messages_as_before(client: AsyncClient) -> None:
    worker, got = Worker(client), []

    @worker.handler(QUEUE)
    async def charge(body: Charge, delivery: Delivery) -> None:
        got.append(delivery.attributes)

    await charge.enqueue(Charge(1))
    await charge.enqueue(Charge(1), attributes={"kind": "of my own"})
    await worker.run(until_empty=True)
    assert got == [{}, {"kind": "of my own"}]


async def test_each_kind_has_its_own_retries(client: AsyncClient) -> None:
    worker, tries = Worker(client, dead_letter_queue="dead"), []

    @worker.handler(QUEUE, retries=0)
    async def charge(body: Charge) -> None:
        tries.append(body)
        raise ValueError

    @worker.handler(QUEUE, retries=2, backoff_seconds=0)
    async def refund(body: Refund) -> None:
        tries.append(body)
        raise ValueError

    await charge.enqueue(Charge(1))
    await refund.enqueue(Refund(1, ""))
    await worker.run(until_empty=True)
    assert [tries.count(Charge(1)), tries.count(Refund(1, ""))] == [1, 3]


def test_handlers_that_would_share_messages_are_refused() -> None:
    worker = Worker()

    @worker.handler(QUEUE)
    def charge(_: Charge) -> None: ...

    with pytest.raises(ValueError, match=r"handler charge.* or a dataclass or a `kind` of its own"):
        worker.handler(QUEUE)(lambda _: None)
    with pytest.raises(ValueError, match="payments already has the handler charge"):

        @worker.handler(QUEUE)
        def again(_: Charge) -> None: ...

    with pytest.raises(ValueError, match=r"charge and refund share .*: give them the same concurrency"):

        @worker.handler(QUEUE, concurrency=3)
        def refund(_: Refund) -> None: ...


def test_a_recorder_calls_the_handler_of_each_kind() -> None:
    worker, got = Worker(), []

    @worker.handler(QUEUE)
    def charge(body: Charge) -> None:
        got.append(body)

    @worker.handler(QUEUE)
    def refund(body: Refund) -> None:
        got.append(body)
        charge.enqueue(Charge(2))

    with Recorder() as recorder:
        refund.enqueue(Refund(1, "late"))
        recorder.work(worker)
    assert got == [Refund(1, "late"), Charge(2)]


@pytest.mark.slow
async def test_kinds_may_run_in_processes(node: Node, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    program = """
import os
from dataclasses import dataclass
from raftq import Worker
worker = Worker(processes=1)
@dataclass
class Charge: order: int
@dataclass
class Refund: name: str
@worker.handler("payments", result_seconds=60)
def charge(body: Charge) -> list: return ["charge", body.order, os.getpid()]
@worker.handler("payments", result_seconds=60)
async def refund(body: Refund) -> list: return ["refund", body.name, os.getpid()]
"""
    (tmp_path / "raftq_kinds.py").write_text(program)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("RAFTQ_URL", node.url)
    import os

    import raftq_kinds  # type: ignore[import-not-found]

    sent = [await asyncio.to_thread(raftq_kinds.charge.enqueue, raftq_kinds.Charge(7))]
    sent.append(await raftq_kinds.refund.enqueue(raftq_kinds.Refund("ada")))
    await raftq_kinds.worker.run(until_empty=True)
    charged = await asyncio.to_thread(raftq_kinds.charge.result, sent[0].id)
    refunded = await raftq_kinds.refund.result(sent[1].id)
    assert [charged[:2], refunded] == [["charge", 7], ["refund", "ada", os.getpid()]]
    assert charged[2] != os.getpid()


@pytest.mark.sweep
@pytest.mark.parametrize("body_type", [Charge, dict])
async def test_an_old_worker_leaves_a_new_kind_to_newer_ones(node: Node, client: AsyncClient, body_type: type) -> None:
    got: list[Any] = []
    _, _, refund = worker_of(client, got)
    old = Worker(client, dead_letter_queue="dead")

    def charge(body: Any) -> None:
        got.append(body)

    charge.__annotations__["body"] = body_type
    old.handler(QUEUE)(charge)
    await refund.enqueue(Refund(1, "broken"))
    async with at_work(old):
        await until(lambda: got or any(isinstance(one, ReleaseLater) for one in node.replica.applied))
    totals = (await client.stats(QUEUE))["totals"]
    assert (got, totals["nacked"], totals["rejected"]) == ([], 0, 0)


@pytest.mark.sweep
async def test_a_kind_that_stays_unknown_fails(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unfit_jobs, "WAIT_SECONDS", 0)
    monkeypatch.setattr(unfit_jobs, "RELEASES_MIN", 0)
    worker, *_ = worker_of(client, [], retries=1, backoff_seconds=0)
    await client.queue(QUEUE).enqueue({}, attributes={"kind": "Chargeback", **MARKED})
    await worker.run(until_empty=True)
    assert (await client.stats(QUEUE))["totals"]["nacked"] == 1
    assert await rejections(client) == [
        "rejected: LookupError: payments has handlers for Charge, Refund, and the message has the kind Chargeback"
    ]


@pytest.mark.sweep
async def test_handlers_of_dead_letters_and_of_whole_deliveries_take_every_kind(client: AsyncClient) -> None:
    _, _, refund = worker_of(client, [])
    worker, got = Worker(client), []

    @worker.handler(QUEUE, dead_letter_queue="dead")
    async def anything(delivery: Delivery) -> None:
        await delivery.reject()

    @worker.handler("dead")
    async def alarm(body: dict[str, Any]) -> None:
        got.append(body)

    await refund.enqueue(Refund(1, "broken"))
    await worker.run(until_empty=True)
    assert got == [{"order": 1, "reason": "broken"}]


def test_a_message_without_room_for_the_mark_keeps_its_kind() -> None:
    attributes = dict.fromkeys(map(str, range(63)), 1)
    assert kinds_module.with_kind(attributes, "Refund", QUEUE) == {**attributes, "kind": "Refund"}


@pytest.mark.parametrize("union", [Charge | Refund, Annotated[Charge | Refund, "payment"] | None])
def test_a_single_handler_of_a_union_takes_the_kinds_of_its_members(union: Any) -> None:
    def pay(body: Any) -> None: ...

    pay.__annotations__["body"] = union
    worker = Worker("http://127.0.0.1:1")
    worker.handler(QUEUE)(pay)
    [handlers] = worker.child_program(()).handlers.values()
    assert kinds_module.select_handler(QUEUE, handlers, Mock(attributes={"kind": "Refund", **MARKED})) is handlers[0]
    with pytest.raises(kinds_module.UnknownKind):
        kinds_module.select_handler(QUEUE, handlers, Mock(attributes={"kind": "Report", **MARKED}))
