"""A FastAPI application that stores orders in SQLite, and a worker that confirms them.

    uvicorn examples.fastapi_app:app --port 8080
    raftq worker examples.fastapi_app:worker

Database and queue cannot commit together. So the request is idempotent: the client chooses the order's id, and
neither the database nor the queue stores an order twice. After any response but 200, the client retries the request.
"""

import os
import sqlite3
from contextlib import closing

from fastapi import FastAPI, HTTPException
from fastapi.concurrency import run_in_threadpool
from pydantic import BaseModel

from raftq import NotApplied, OutcomeUnknown, Patience, Worker

DATABASE = os.environ.get("ORDERS", "orders.db")
# The timeout of an enqueue is short, since a person waits for the response.
worker = Worker(task_queue="orders.tasks", patience=Patience(timeout_seconds=3, attempt_seconds=1))
app = FastAPI()


class Order(BaseModel):
    item: str


def execute(statement: str, *values: object) -> list[tuple[str, int]]:
    """Execute one statement in a transaction."""
    with closing(sqlite3.connect(DATABASE)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, item TEXT, confirmed INT DEFAULT 0)")
        return database.execute(statement, values).fetchall()


@worker.task
def confirm(order_id: str) -> None:
    """Confirm an order. A job may run twice, which does no harm here."""
    execute("UPDATE orders SET confirmed = 1 WHERE id = ?", order_id)


@app.put("/orders/{order_id}")
async def put_order(order_id: str, order: Order) -> dict[str, str]:
    await run_in_threadpool(execute, "INSERT OR IGNORE INTO orders (id, item) VALUES (?, ?)", order_id, order.item)
    try:
        await confirm.using(dedup_id=order_id).aenqueue(order_id)
    except (NotApplied, OutcomeUnknown) as error:
        raise HTTPException(
            503, f"the order is stored, but its confirmation may be lost: ask again ({error})"
        ) from error
    return {"order": order_id, "confirmation": "on its way"}


@app.get("/orders/{order_id}")
async def get_order(order_id: str) -> dict[str, bool]:
    found = await run_in_threadpool(execute, "SELECT id, confirmed FROM orders WHERE id = ?", order_id)
    if not found:
        raise HTTPException(404, "there is no such order")
    return {"confirmed": bool(found[0][1])}
