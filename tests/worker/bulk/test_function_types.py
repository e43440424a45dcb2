"""Type checkers infer the body type and the result type of a bulk handler."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TYPED = """
from dataclasses import dataclass
from typing import assert_type

from raftq import BulkResult, Client, Delivery, HandlerFunction, Worker, outbox

worker = Worker()

@dataclass
class Event:
    name: str

@worker.bulk_handler("events", size=500)
def store(events: list[Event], deliveries: list[Delivery]) -> None: ...

@worker.bulk_handler("texts", size=64, wait_seconds=0.2, result_seconds=60)
async def embed(texts: list[str]) -> list[list[float]]:
    return []

@worker.bulk_handler("counts", size=64, result_seconds=60)
def count(texts: list[str]) -> list[int | ValueError]:
    return []

@worker.bulk_handler("sizes", size=64, result_seconds=60)
def measure(texts: list[str]) -> BulkResult[int]:
    return BulkResult()

@worker.bulk_handler("names", size=64, result_seconds=60)
async def name(texts: list[str]) -> BulkResult[str]:
    return BulkResult()

@worker.bulk_handler("single", size=2)  # wrong
def single(event: Event) -> None: ...

assert_type(embed.enqueue("hello").id, str)
embed.enqueue_many(["hello"])

async def main() -> None:
    await embed.enqueue("hello")
    store.enqueue(Event("click"), delay_seconds=1)
    store.enqueue_many([Event("click"), store.message(Event("view"))], atomic=False)
    outbox.enqueue(object(), store, Event("click"))
    sent = await embed.aenqueue("hello", then=count.with_result())
    assert_type(await embed.result(sent.id), list[float])
    assert_type(count.results([sent.id]), list[int])
    assert_type(measure.result(sent.id), int)
    assert_type(await name.result(sent.id), str)
    await embed(["hello"])
    store.enqueue("click")  # wrong
    store.enqueue([Event("click")])  # wrong
    await embed.enqueue(7)  # wrong
    await embed.aenqueue_many([7])  # wrong
    store([Event("click")])  # wrong

class ApiError(Exception):
    status = 503

@worker.schedule("nightly", cron="30 2 * * *", body="sales")
@worker.handler("reports", retry_on=(ConnectionError, ApiError))
def report(subject: str, delivery: Delivery) -> None:
    assert_type(delivery.is_last_attempt, bool)

def is_temporary(error: Exception) -> bool:
    return True

def plain() -> None: ...

def declare_and_find(client: Client) -> None:
    report.enqueue(7)  # wrong
    worker.schedule("hourly", interval_seconds=3600)(store).enqueue(Event("click"))
    worker.schedule("hourly", interval_seconds=3600)(plain)  # wrong
    worker.schedule("hourly", interval_seconds="1h")  # wrong
    worker.schedule("hourly", cron="@hourly", missed="all")  # wrong
    worker.bulk_handler("rows", size=5, retry_on=is_temporary)
    worker.handler("rows", retry_on=[ApiError])  # wrong
    worker.handler("rows", retry_on=ApiError())  # wrong
    client.delete_messages("events", (message.id for message in client.find("events", state="delayed")))
    client.delete_messages("events", client.find("events"))  # wrong
    client.find("events", state="dead")  # wrong

def is_done(client: Client, handler: HandlerFunction[[int], None]) -> bool:
    client.list_jobs("dead")
    client.list_jobs("failed")  # wrong
    job = client.job("events", handler.enqueue(7).id)
    print(job.state == "acked")
    return job.state == "done"  # wrong
"""


def test_type_checkers_know_the_body_and_the_result_of_one_message(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", str(program)]
    said = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[3]).stdout
    wrong = [number for number, line in enumerate(TYPED.splitlines(), 1) if "# wrong" in line]
    assert sorted({int(line.split(":")[1]) for line in said.splitlines() if ": error:" in line}) == wrong, said
