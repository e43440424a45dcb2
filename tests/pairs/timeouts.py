"""The row `stalled thread` of the table `failure`."""

import threading
import time
from typing import TYPE_CHECKING, Any
from unittest import mock

from raftq.client.consuming.current_delivery import current_delivery
from raftq.client.consuming.delivery import lease_of
from raftq.node.local.polling import wait_until
from raftq.worker.failures.settings_cache import SettingsCache
from raftq.worker.jobs.job_attempt import JobAttempt
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


def stall_under_a_lock(scenario: Scenario, queue: str) -> None:
    """The first job exceeds a progress timeout in its thread. Under `max_leased=1`, no job may start beside it.

    Only that attempt gets the timeout, so that a slow machine fails no other.
    """
    if not scenario.depth(queue):
        return
    stalled, is_stalling, overlaps = [], threading.Event(), []
    supervise, attempt = JobAttempt._supervise_call, scenario.attempt

    def supervise_with_timeout(job: JobAttempt) -> Any:
        if job._delivery.queue == queue and not stalled:
            stalled.append(lease_of(job._delivery))
            job._work = job._work._replace(progress_timeout_seconds=0.05)
            job._handler.settings = SettingsCache()  # an earlier step may have cached the settings without the limit
        return supervise(job)

    def attempt_or_stall(*arguments: Any, **options: Any) -> None:
        delivery = current_delivery.get()
        if lease_of(delivery) is not stalled[0]:
            overlaps.append(is_stalling.is_set())
            return attempt(*arguments, **options)

        is_stalling.set()
        wait_until(lambda: delivery.lost, WAIT_SECONDS, "the timeout")
        time.sleep(0.1)
        is_stalling.clear()
        return None

    limit = scenario.root.queue_settings(queue)["max_leased"]
    scenario.admin.change_queue(queue, {"max_leased": 1})
    with (
        mock.patch.object(JobAttempt, "_supervise_call", supervise_with_timeout),
        mock.patch.object(scenario, "attempt", attempt_or_stall),
    ):
        scenario.work()
    scenario.admin.change_queue(queue, {"max_leased": limit})
    assert not any(overlaps), "a job has run beside a thread that has timed out"
