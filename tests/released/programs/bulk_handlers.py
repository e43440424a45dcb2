import asyncio
import logging
import sqlite3

from raftq import Client, Worker

logging.disable()  # hide the log of the failure that this example causes
worker = Worker()
database = sqlite3.connect(":memory:", check_same_thread=False)
database.execute("CREATE TABLE readings (value INTEGER CHECK (value != 13))")


@worker.bulk_handler("readings", size=500, retries=1, dead_letter_queue="readings.dead")
def store(values: list[int]) -> None:
    with database:  # one transaction: all rows, or none
        database.executemany("INSERT INTO readings VALUES (?)", zip(values))


store.enqueue_many(range(2000), atomic=False)
asyncio.run(worker.run(until_empty=True))
print("rows:", database.execute("SELECT count(*) FROM readings").fetchone()[0])
database.close()
with Client() as client:
    print("dead:", [message.body for message in client.peek("readings.dead").messages])
