"""Stops a worker whose Celery is too old for `patches.py`. A producer needs no patch, so it may be older."""

from typing import Final

import celery
from celery.exceptions import WorkerShutdown

from raftq.client.log import Log

_OLDEST: Final = (5, 7)

_log = Log("raftq.celery")


def is_supported() -> bool:
    return bool(celery.VERSION[:2] >= _OLDEST)


def check_worker() -> None:
    """Raises WorkerShutdown, on which Celery exits without a traceback, and does not connect again."""
    if not is_supported():
        _log.critical(
            "a worker needs Celery %d.%d or later with raftq as its broker, but has %s: "
            "run `pip install --upgrade 'celery>=%d.%d'`",
            *_OLDEST,
            celery.__version__,
            *_OLDEST,
        )
        raise WorkerShutdown(1)
