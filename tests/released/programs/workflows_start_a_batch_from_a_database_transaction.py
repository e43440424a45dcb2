import asyncio
import sqlite3

from raftq import Client, SyncDelivery, Worker, outbox

worker = Worker()
outbox.relay(worker, "sqlite:///shop.db")


@worker.handler("payrolls")
def start(month: str) -> None:
    name = f"payroll-{month}"
    with Client() as client:
        with client.batch(name, then=finish.message(month)) as batch:
            for person in ("ada", "bob"):
                pay.enqueue(person, batch=batch, dedup_id=f"{name}-{person}")


@worker.handler("salaries")
def pay(person: str) -> None: ...


@worker.handler("payrolls.done")
def finish(month: str, delivery: SyncDelivery) -> None:
    assert delivery.parts
    print("paid", delivery.parts.acked, "salaries for", month)


with sqlite3.connect("shop.db") as db:
    for statement in outbox.statements("sqlite"):
        db.execute(statement)
    outbox.enqueue(db, start, "may")
asyncio.run(worker.run(until_empty=True))
