"""Logs a line for each job whose function has returned. The line has no arguments, since they may be secrets."""

import logging
from collections.abc import Iterable

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.log import Log
from raftq.worker.job_state import job_of

_log = Log("raftq.worker.jobs")


def log_finished(deliveries: Iterable[Delivery], run_seconds: float) -> None:
    if not _log.isEnabledFor(logging.DEBUG):
        return

    for delivery in deliveries:
        is_done = lease_of(delivery).is_acked or not delivery.settling
        _log.debug(
            "%s %s in %.3f s (%s, attempt %d)",
            job_of(delivery).name,
            "finished" if is_done else "settled its message itself",
            run_seconds,
            lease_of(delivery).subject,
            delivery.failures + 1,
        )
