"""A program whose jobs log, in each of the three modes. Handler processes import it, so it imports no pytest."""

import contextvars
import logging
import os
import threading
import time

from raftq import Worker, current_delivery
from raftq.worker.processes.worker_import import WorkerLocation

log = logging.getLogger("shop")
_next_job_has_begun = threading.Event()
_threads = []


class Broken:
    def __str__(self):
        raise RuntimeError("no text")


class Redact(logging.Filter):
    def filter(self, record):
        record.msg = str(record.msg).replace("hunter2", "[hidden]")
        return True


def _log_late() -> None:
    _next_job_has_begun.wait(60)
    log.info("from an earlier job")


def work(what: str) -> str:
    log.info("%s, attempt %d", what, current_delivery().deliveries)
    match what:
        case "fails once" if not current_delivery().failures:
            raise ConnectionError("no route")
        case "fetches":
            url = "https://example.org/?key=" + "abc123"
            log.info("fetching %s", url)
            raise ConnectionError(url) from OSError(url)
        case "crashes":
            os._exit(3)
        case "floods":
            for number in range(600):
                log.info("row %d of a long report with many rows", number)
            log.info("start%send", "é" * 100_000)
            log.info("%s", Broken())
            log.info("hunter2 \ud800")
        case "leaves a thread":
            _next_job_has_begun.clear()
            _threads.append(threading.Thread(target=contextvars.copy_context().run, args=(_log_late,)))
            _threads[-1].start()
        case "follows":
            _next_job_has_begun.set()
            _threads.pop().join()
        case "hangs":
            time.sleep(60)
    return what


def build(mode: str, client=None, **options):
    worker = Worker(client, keep_log=True, backoff_seconds=0, **options)
    worker.place = WorkerLocation(__name__, "worker")

    async def in_loop(what: str) -> str:
        return work(what)

    declare = worker.task(name="job", queue="jobs", concurrency=1, process="process" in mode, result_seconds=60)
    return worker, declare(in_loop if mode == "coroutine" else work)


def __getattr__(name: str) -> Worker:
    if name != "worker":
        raise AttributeError(name)
    logging.raiseExceptions = False
    if os.environ["LOGGING_MODE"] == "process with its own log":
        handler = logging.FileHandler(os.devnull, errors="replace")
        handler.addFilter(Redact())
        logging.basicConfig(level=logging.INFO, format="%(message)s", handlers=[handler])
    return build("process")[0]
