"""The soak's raftq worker. Each job keeps a line of its log, and fails if its body has an error text."""

import logging
import secrets

from raftq import Worker, checkpoint

worker = Worker(retries=0, dead_letter_queue="dead", processes=1, keep_log=True)
log = logging.getLogger(__name__)


def _run(body: dict) -> int:
    log.warning("running %s", secrets.token_hex(20))
    if "error" in body:
        raise ValueError(body["error"])
    return 1


@worker.handler("plain", result_seconds=60, circuit_breaker_seconds=1, timeout_seconds=60, process=False)
async def plain(body: dict) -> int:
    return _run(body)


@worker.handler("ordered", process=False)
def ordered(body: dict) -> None:
    checkpoint(secrets.token_hex(4), secrets.token_hex)
    _run(body)


@worker.handler("fair", process=True)
def fair(body: dict) -> None:
    _run(body)


@worker.bulk_handler("parts", size=3, wait_seconds=0.1)
async def parts(bodies: list[dict]) -> None: ...
