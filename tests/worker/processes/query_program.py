"""Tasks whose timeouts strike in queries. A handler process keeps one connection for all of them."""

import os
import signal
import threading
import time

import psycopg

from raftq import Worker
from raftq.worker.processes import child, running_queries

QUEUE = "queries"
SLOW = "SELECT pg_sleep(3600)"

worker = Worker(processes=1, retries=0, circuit_breaker_seconds=0)


def strike_in_query(url, backend):
    """Send the timeout's signal as soon as the server runs the slow query, however slow the machine is."""

    def strike():
        sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND pid = %s"
        with psycopg.connect(url, autocommit=True) as observer:
            while not observer.execute(sleeping, [backend]).rowcount:
                time.sleep(0.005)
        signal.pthread_kill(threading.main_thread().ident, child.TIMEOUT_SIGNAL)

    threading.Thread(target=strike, daemon=True).start()


@worker.lifespan(process=True)
def database():
    running_queries.CANCEL_SECONDS = 60
    connection = psycopg.connect(os.environ["DATABASE_URL"])
    yield connection
    connection.close()


@worker.task(queue=QUEUE, process=True, result_seconds=600, timeout_seconds=3000)
def time_out(form: str) -> None:
    connection = database.value
    strike_in_query(os.environ["DATABASE_URL"], connection.info.backend_pid)
    if form == "executemany":
        connection.cursor().executemany("SELECT pg_sleep(%s)", [[3600], [3600]])
    elif form == "without a rollback":
        connection.execute(SLOW)
    else:
        with connection.transaction():
            connection.execute(SLOW)


@worker.task(queue=QUEUE, process=True, result_seconds=600)
def query() -> int:
    with database.value.transaction():
        database.value.execute("SELECT 1")
    return os.getpid()
