"""Payments in PostgreSQL. Each one commits together with the message that posts it.

    export DATABASE_URL=postgresql://localhost/postgres
    python -m examples.outbox prepare
    python -m examples.outbox pay ada 500
    RAFTQ_OUTBOX=$DATABASE_URL raftq worker examples.outbox:worker

Exactly the committed payments are posted, each once, even if every process is killed in between.
"""

import asyncio
import os
import sys
from typing import Any

from psycopg import AsyncConnection

from raftq import Worker, current_async_delivery, outbox

type Database = AsyncConnection[tuple[Any, ...]]

TABLES = """
CREATE TABLE payments (id bigserial PRIMARY KEY, account text NOT NULL, cents bigint NOT NULL);
CREATE TABLE posted (payment bigint PRIMARY KEY);
CREATE TABLE balances (account text PRIMARY KEY, cents bigint NOT NULL, fence bigint NOT NULL);
"""
ADD = """
INSERT INTO balances VALUES (%s, %s, %s) ON CONFLICT (account) DO UPDATE
SET cents = balances.cents + excluded.cents, fence = excluded.fence WHERE balances.fence < excluded.fence
"""
worker = Worker()


async def database() -> Database:
    return await AsyncConnection.connect(os.environ["DATABASE_URL"])


async def prepare() -> None:
    async with await database() as db:
        await db.execute(TABLES)
        for statement in outbox.statements():
            await db.execute(statement)


async def pay(account: str, cents: int) -> None:
    async with await database() as db:
        made = await db.execute("INSERT INTO payments (account, cents) VALUES (%s, %s) RETURNING id", (account, cents))
        [payment] = await made.fetchone() or ()
        await outbox.enqueue(db, post.message(payment, account, cents))


@worker.task(queue="payments", strict_order=True, group_by="account", lease_seconds=10)
async def post(payment: int, account: str, cents: int) -> None:
    delivery = current_async_delivery()
    assert delivery

    async with await database() as db:
        # If a worker died between this commit and the ack, the payment is redelivered, but already posted.
        new = await db.execute("INSERT INTO posted VALUES (%s) ON CONFLICT DO NOTHING", (payment,))
        if not new.rowcount:
            return
        # If this worker was paused and its lease expired, a later lease with a higher fence may have written the
        # balance.
        written = await db.execute(ADD, (account, cents, delivery.fence))
        if not written.rowcount:
            raise RuntimeError(f"too late: a later lease has written the balance of {account}")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["prepare"]:
            asyncio.run(prepare())
        case ["pay", account, cents]:
            asyncio.run(pay(account, int(cents)))
        case _:
            sys.exit(__doc__)
