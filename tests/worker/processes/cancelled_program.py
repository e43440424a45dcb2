"""A task that writes a mark, and then waits for an advisory lock, which the test holds."""

import os

import psycopg

from raftq import Worker
from raftq.worker.processes import running_queries

QUEUE = "marks"

worker = Worker(processes=2, retries=0)
running_queries.CANCEL_SECONDS = 60


@worker.task(queue=QUEUE, process=True, result_seconds=600, concurrency=2)
def write(mark: str, autocommit: bool) -> None:
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=autocommit, application_name=mark) as connection:
        if not autocommit:
            connection.execute("INSERT INTO marks VALUES (%s)", [mark])
        connection.execute("INSERT INTO marks SELECT %s FROM pg_advisory_xact_lock_shared(1)", [mark])
