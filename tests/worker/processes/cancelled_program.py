"""Tasks that write a mark, and then wait for an advisory lock, which the test holds."""

import os
import threading
import time

import psycopg

from raftq import Worker, current_delivery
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


@worker.task(queue=QUEUE, process=True, result_seconds=600, concurrency=2, progress_timeout_seconds=2, retries=20)
def stall(mark: str) -> None:
    """Only the first attempt that gets as far as its query stalls. Heartbeats cover the time until then."""
    delivery = current_delivery()
    if delivery.progress:
        return

    def beat_until_the_query_waits():
        waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'advisory'"
        with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as observer:
            while not observer.execute(waiting).rowcount:
                delivery.heartbeat()
                time.sleep(0.01)
        delivery.report("stalls")

    threading.Thread(target=beat_until_the_query_waits, daemon=True).start()
    write(mark, autocommit=True)
