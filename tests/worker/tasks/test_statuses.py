"""`client.jobs` and `task.statuses` read many jobs, and agree with the reads of single jobs."""

import asyncio
import random
from base64 import b64decode, b64encode
from contextlib import suppress
from types import SimpleNamespace
from uuid import uuid4

import pytest
from msgspec import structs

from raftq import AsyncClient, Client, NotFound, Refused, Worker
from raftq.api.routes.messages import bulk_job_status
from raftq.testing import Recorder
from tests.client.memory_node import URL, MemoryNode
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import run

QUEUES = ["urgent", "bulk", "unused"]
CODEC = SimpleNamespace(encode=b64encode, decode=b64decode)
NO_IDS = ["", "7,8", "1-0-1,1-0-2", "01-0-1", "1-0-1\n", "\u0661-0-1", f"{2**63}-0-1", "x" * 9000, str(uuid4())]


class Node(MemoryNode):
    def __init__(self):
        super().__init__()
        self.reads = []

    async def send(self, exchange):
        if "/jobs" in exchange.url:
            self.reads.append(exchange.url)
        return await super().send(exchange)


def task(client=None, name="export", **options):
    @Worker(client).task(name=name, **{"queue": "urgent", "result_seconds": 600, **options})
    async def export(n: int) -> int: ...

    return export


async def act(client, export, choose):
    """Take one random step in the life of some job."""
    queue = choose(QUEUES[:2])
    if choose([True, False]):
        options = choose([{}, {}, {"delay_seconds": 60}, {"delay_seconds": 60, "wait_for": "paid"}, {"priority": 3}])
        job = await export.using(queue=queue, external_id=choose(range(12)), group=choose("ab"), **options).aenqueue(1)
        return [(queue, job.id)]

    if leased := await client.lease(queue, max=1, lease_seconds=600):
        [message] = leased
        receipts = [message.receipt]
        await client.extend(queue, receipts, progress={"page": 4})
        steps = [
            lambda: client.ack(queue, receipts, results=[42]),
            lambda: client.nack(queue, receipts, delay_seconds=choose([0, 60]), reason="offline"),
            lambda: client.reject(queue, receipts, reason="no paper"),
            lambda: client.release(queue, receipts, delay_seconds=choose([0, 60])),
            lambda: client.cancel_message(queue, message.id),
            lambda: asyncio.sleep(0),
        ]
        await choose(steps)()
    if choose(range(4)) == 0:
        for letter in (await client.peek("dead")).messages:
            await client.redrive_messages("dead", [letter.id])
    return []


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(6))
def test_each_entry_of_a_list_equals_a_single_read(seed, monkeypatch):
    monkeypatch.setattr(bulk_job_status, "_RESULTS_BYTES", 1000)  # so that responses are cut off
    choose = random.Random(seed).choice

    async def scenario():
        node = Node()
        async with AsyncClient(URL, transport=node, codec=CODEC if seed % 2 else None) as client:
            await client.define_queue("dead")
            await client.define_queue("urgent", {"result_seconds": 600, "dead_letter_queue": "dead"})
            await client.define_queue("bulk", {"result_seconds": 600, "dead_letter_queue": "dead", "partitions": 3})
            export = task(client, queue=QUEUES)
            await task(client, "scan").using(external_id=12, delay_seconds=600).aenqueue(1)
            jobs = [job for _ in range(40) for job in await act(client, export, choose)]

            for caller in export, export.using(queue="bulk"):
                expected = {}
                for number in range(13):
                    with suppress(NotFound):
                        status = await (await caller.ajob_by_external_id(number)).astatus()
                        expected[number] = structs.replace(status, body=None)
                assert list((await caller.astatuses(external_ids=range(13))).items()) == list(expected.items())

            for queue in QUEUES[:2]:
                ids = [job_id for name, job_id in jobs if name == queue]
                expected = [structs.replace(await client.job(queue, each), body=None, attributes={}) for each in ids]
                assert await client.jobs(queue, ids) == expected

    run(scenario())


def test_a_text_that_is_no_id_is_unknown_in_a_list_but_refused_in_a_change():
    async def scenario():
        async with AsyncClient(URL, transport=Node()) as client:
            known = (await task(client).aenqueue(1)).id
            with pytest.raises(Refused):
                await client.delete_messages("urgent", [known, NO_IDS[-1]])

            listed = await client.jobs("urgent", [*NO_IDS, "9-0-9", known, known.encode()])
            unknown = [(each, "unknown") for each in (*NO_IDS, "9-0-9")]
            assert [(job.id, job.state) for job in listed] == [*unknown, (known, "ready"), (known, "ready")]

    run(scenario())


def test_a_request_reads_100_ids_and_any_ids_fit_into_its_url():
    odd = [f'{number},"&+%#' + "\x01" * 100 for number in range(20)]

    async def scenario():
        node = Node()
        async with AsyncClient(URL, transport=node) as client:
            export = task(client)
            await export.aenqueue_many(export.using(external_id=each).message(1) for each in odd)
            assert await export.astatuses(external_ids=[uuid4() for _ in range(201)]) == {}
            assert len(node.reads) == 3

            assert list(await export.astatuses(external_ids=odd)) == odd
            assert max(map(len, node.reads)) < 8192

    run(scenario())


@with_memory_node
async def test_the_keys_are_the_callers_values(client):
    async def query_set():
        for each in "7", ticket, 7, 7, 8:
            yield each

    export, ticket = task(client), uuid4()
    assert await export.astatuses(external_ids=[7]) == {}  # the queue does not exist yet
    for each in 7, ticket:
        await export.using(external_id=each).aenqueue(1)
    assert list(await export.astatuses(external_ids=query_set())) == ["7", ticket, 7]


def test_a_missing_route_is_not_taken_for_a_list_without_jobs():
    class Rewriting(Node):
        async def send(self, exchange):
            url = exchange.url.replace("/external/statuses", "/external/other")
            return await super().send(exchange._replace(url=url))

    async def scenario():
        async with AsyncClient(URL, transport=Rewriting()) as client:
            with pytest.raises(Refused, match="check the URL and any proxy") as raised:
                await task(client).astatuses(external_ids=[7])
            assert not isinstance(raised.value, NotFound)

    run(scenario())


@pytest.mark.parametrize(
    ("external_ids", "error"), [("7", TypeError), ([None], TypeError), ([True], TypeError), ([""], ValueError)]
)
def test_bad_ids_are_refused(external_ids, error):
    with Recorder(), pytest.raises(error, match="external_id"):
        task().statuses(external_ids=external_ids)


def test_without_result_seconds_a_finished_job_does_not_pass_for_an_unknown_one():
    with Recorder(), pytest.raises(ValueError, match="result_seconds"):
        task(result_seconds=None).statuses(external_ids=[7])


def test_the_recorder_lists_what_it_shows_for_single_jobs():
    worker = Worker(codec=CODEC)

    @worker.task(queue=QUEUES, result_seconds=600, retries=0)
    def invert(n: int) -> float:
        return 1 / n

    with Recorder() as recorder, Client() as client:
        jobs = [invert.using(external_id=n, delay_seconds=30 * n).enqueue(n) for n in range(3)]
        invert.using(external_id="a,b", queue="bulk").enqueue(4)
        recorder.work(worker, seconds=30, follow_failures=True)

        statuses = invert.statuses(external_ids=iter([0, 1, 2, 3, "a,b"]))
        assert [job.state for job in statuses.values()] == ["dead", "acked", "delayed", "acked"]
        for key, status in statuses.items():
            assert status == structs.replace(invert.job_by_external_id(key).status(), body=None)

        *listed, odd = client.jobs("urgent", [*(job.id for job in jobs), "7,8"])
        assert listed == [structs.replace(job.status(), body=None, attributes={}) for job in jobs]
        assert odd.state == "unknown"


def test_a_list_needs_a_number_of_seconds_to_wait():
    with Recorder(), Client() as client, pytest.raises(TypeError, match=r"wait_seconds .* not None"):
        client.jobs("exports", ["1-0-1"], wait_seconds=None)
