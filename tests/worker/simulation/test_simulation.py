"""Fixed seeds of the worker's simulation. They run in a process of their own, which has a fixed hash seed."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "arguments",
    [
        "0 20",
        "0 15 --features bulk,kill",
        "0 10 --features bulk,flaky,returns,named,results",
        "0 10 --features bulk,returns,named,stops,chunks,pauses,pauses-group,flaky",
        "25 40 --features poison,two-clusters,outage",
        "0 15 --features breaker,dependency,ordered",
        "0 15 --features bulk,cancel-batch",
        "0 10 --features bulk,wait,cancel,expires",
        "0 8 --features cancel,uninterruptible,slow,ordered,chain,acks,transacts",
        "0 5 --features cancel,uninterruptible,slow,ordered,bulk,flaky",
        "0 8 --features cancel,slow,two-queues,gaps",
        "0 5 --features cancel,processes,slow,ordered,chain",
        "0 5 --features long,poison,two-queues",
        "0 10 --features processes,child-dies,failed-start,slow-start,poison",
        "0 10 --features processes,cleanup,stop,slow",
        "0 4 --features processes,hangs,broken-connection,numpy,results",
        "0 2 --features reuses,results,bad-results,rejected,refused-acks",
        "0 2 --features reuses,results,bulk,returns,rejected,refused-acks",
        "0 10 --features suspension,two-workers,prefetch",
        "0 10 --features lossy,unanswered,stop",
        "0 10 --features tasks,retry-later,returns-retry,flaky,proxy,chain,checkpoints,results,bad-results,bad",
        "0 4 --features flask,returns-retry,rejected,pauses,bad,hangs,acks,implicit-dead",
        "0 4 --features flask,returns-retry,rejected,pauses,bad,bulk",
        "0 4 --features bulk,implicit-dead,bad,nacks,flaky",
        "0 6 --features tasks,deploys,two-workers,flaky,checkpoints",
        "0 4 --features tasks,deploys,untyped,ordered,kill,lossy",
        "0 4 --features unlimited,no-retries,implicit-dead,deploys,two-workers,flaky,ordered",
        "0 2 --features unlimited,no-retries,implicit-dead,deploys,bulk",
        "0 2 --features unlimited,no-retries,implicit-dead,deploys,processes,kill",
        "0 10 --features lossy,stop,outage,max-leased",
        "0 15 --features bursts,two-workers,prefetch,lossy",
        "0 5 --features threads,swallows,hangs,stop-twice",
        "0 5 --features bulk,threads,swallows,hangs,stop-twice",
        "0 6 --features new-cluster,slow,flaky,two-workers,prefetch,transacts,checkpoints",
        "0 4 --features new-cluster,bulk,lossy,stop",
        "0 4 --features quick-first,two-workers",
        "0 2 --features slow-rate,two-queues,total",
        "2 3 --features gaps,two-queues,total,slow-rate,group-rate",
        "6 10 --features gaps,two-queues,total,prefetch",
        "1 3 --features gaps,two-queues,total,slow-rate,periodic",
        "1 4 --features long,two-queues,total,two-workers,prefetch,trickle",
        "0 4 --features no-retries,bad,nacks,kill",
        "0 4 --features no-retries,poison,erratic",
        "0 6 --features declared,ordered,strict,delete,two-workers,bad,tasks",
        "0 4 --features declared,max-leased,rate,delete,bulk,lossy",
        "0 4 --features executors,hangs,stalls,ordered,two-workers,capacity,cancel,slow,checkpoints",
        "0 2 --features executors,hangs,ordered,bulk,capacity,wait",
        "0 3 --features broken-worker,two-workers,tasks,bad,flaky",
        "0 3 --features broken-worker,two-workers,executors,hangs,stalls,ordered,capacity",
        "0 3 --features broken-worker,two-workers,processes,kill,cancel,outage",
        "0 3 --features stalls,slow,checkpoints,silent-node,processes,capacity",
        *(pytest.param(f"{first} {first + 35}", marks=pytest.mark.extended) for first in range(20, 545, 35)),
        "0 5 --twice --features batch,chain,checkpoints,flaky,bad,kill,silent-node,processes,child-dies",
    ],
)
def test_workers_are_safe_and_make_progress(arguments, pytestconfig):
    command = [sys.executable, "-m", "tests.worker.simulation", *arguments.split()]
    done = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


#: The violated rule, the arguments of the simulation, and the code that plants a bug.
PLANTED_BUGS = {
    "an interrupted job may settle its message": (
        "acked-without-success",
        "0 20 --features processes,cleanup,stop,slow",
        "worker.delivery.HandlerDelivery.revoke = lambda _: None",
    ),
    "a worker trusts a queue that was created again": (
        "runs-without-setting",
        "0 6 --features declared,ordered,delete",
        "worker.declaring.declared_queue.DeclaredQueue._is_verified = lambda *_: True",
    ),
    "a timed-out thread loses its lock": (
        "lock-shared",
        "0 4 --features executors,hangs,ordered",
        "worker.threads.kept_locks.KeptLocks.keep = lambda *_: False",
    ),
    "a stalled thread loses its lock": (
        "lock-shared",
        "0 4 --features executors,stalls,ordered",
        "worker.jobs.progress_supervisor.ProgressSupervisor._before_interruption = lambda _: None",
    ),
    "a list does not wait for its timed-out thread": (
        "lock-shared",
        "0 4 --features executors,hangs,ordered,bulk",
        "worker.bulk.held_message.wait_for_threads = lambda _: asyncio.sleep(0)",
    ),
    "a lock keeps its slot": (
        "held-up",
        "0 8 --features executors,hangs,ordered",
        (
            "worker.jobs.job_attempt.JobAttempt._keep_lock = lambda *arguments: keep_slot(*arguments)\n"
            "async def keep_slot(attempt, outcome):\n"
            "    await raftq.worker.threads.kept_locks.wait_for_threads(attempt._delivery)\n"
            "    return outcome"
        ),
    ),
    "a heartbeat restarts no time": (
        "stalls-with-progress",
        "0 4 --features stalls,slow",
        "client.consuming.lease.Lease.heartbeat = lambda _: None",
    ),
    "an outage stalls a job that reports": (
        "stalls-with-progress",
        "0 4 --features stalls,checkpoints,silent-node",
        "client.consuming.lease.Lease.storing_progress = lambda _: __import__('contextlib').nullcontext()",
    ),
    "a stalled job runs on": (
        "stall-unnoticed",
        "0 4 --features stalls",
        "worker.calls.progress_timer.ProgressTimer.deadline = float('inf')",
    ),
    "a broken worker never stands back": (
        "last-attempt-in-a-broken-worker",
        "0 4 --features broken-worker,two-workers",
        "worker.failures.streak.Streak.on_look = lambda *_: None",
    ),
    "standing back costs a retry": (
        "blamed-without-failure",
        "0 4 --features broken-worker,two-workers",
        "client.consuming.delivery.Delivery.release = lambda self, **_: self.nack(reason='left')",
    ),
    "all workers stand back for good": (
        "progress-time",
        "0 1 --features broken-worker,two-workers,flaky",
        (
            "worker.failures.streak.Streak.stands_back = lambda *_: True\n"
            "raftq.worker.failures.streak.Streak.admit = lambda *_, **__: 'release'"
        ),
    ),
    "a removed job counts as a proof": (
        "stands-back-without-proof",
        "0 6 --features dependency,flaky,two-queues",
        "worker.failures.streak._exceeds_losses = lambda gone, _: bool(gone)",
    ),
    "a lower capacity leaves the long polls open": (
        "leases-without-capacity",
        "0 6 --features capacity,ordered,slow,two-workers",
        "worker.running.capacity.Slots.lower = lambda self, count: asyncio.sleep(0, self.resize(count))",
    ),
    "any capacity above 0 allows all jobs": (
        "over-capacity",
        "0 6 --features capacity,slow",
        ("worker.running.capacity.share_out = lambda capacity, concurrencies, *_: concurrencies if capacity else [0]"),
    ),
    "only renewals find cancellations": (
        "cancellation-unnoticed",
        "0 20 --features cancel,slow",
        "client.consuming.cancellation_watch.CancellationWatch.start = lambda *_: None",
    ),
    "a job that has learned of its cancellation is acked": (
        "acked-without-success",
        "0 20 --features cancel,uninterruptible,slow",
        "client.consuming.lease.Lease.accept_cancellation = lambda _: None",
    ),
    "leases ignore a cancelled batch": (
        "cancelled-part-leased",
        "0 10 --features bulk,cancel-batch",
        "queues.features.batches.cancelled_parts.CancelledParts.skip_selected = lambda *_: []",
    ),
    "a job waits for its timer beside a worker that knows it": (
        "held-up",
        "0 6 --features tasks,deploys,two-workers",
        "queues.views.unfit_offers.UnfitReads.may_have_unfit_jobs = lambda *_: False",
    ),
    "the body of another release is rejected at once": (
        "blamed-without-failure",
        "0 1 --features unlimited,no-retries,implicit-dead,deploys",
        "worker.failures.unfit_jobs.is_patient = lambda *_: False",
    ),
    "a release gets the jobs that it has refused": (
        "released-again-and-again",
        "0 6 --features tasks,deploys",
        "client.connection.request_headers.RequestHeaders.release_for = lambda *_: None",
    ),
    "a receipt goes to a new cluster": (
        "receipt-of-another-cluster",
        "0 6 --features new-cluster,slow",
        (
            "client.consuming.settlements.only_in = raftq.client.operations.messages.only_at_issuer = "
            "lambda *_: __import__('contextlib').nullcontext()"
        ),
    ),
    "a returned rejection is acked": (
        "acked-without-success",
        "0 4 --features returns-retry,rejected",
        "worker.jobs.handler.raise_if_returned = lambda _: None",
    ),
    "a job has no application context of its own": (
        "ack-before-teardown",
        "0 1 --features flask",
        "worker.calls.per_job_context.app_context = __import__('contextlib').nullcontext",
    ),
    "a failed job's memory stays": (
        "garbage-stays",
        "0 4 --features bad",
        "worker.failed_frames.Collector.collect_soon = lambda _: None",
    ),
    "collections have no budget": (
        "collects-too-often",
        "0 4 --features bulk,bad",
        "worker.failed_frames.TIME_SHARE = 1e9",
    ),
    "a reason has the key of a URL": (
        "secret-stored",
        "0 4 --features bad",
        "common.url_secrets._PARAMETER = __import__('re').compile('(^$)x')",
    ),
    "a result is written at its settlement": (
        "wrong-result",
        "0 1 --features reuses,results",
        "worker.jobs.result_writer.is_mutable_value = lambda _: False",
    ),
    "a timed-out thread is not told": (
        "not-told",
        "0 4 --features threads,hangs",
        "worker.delivery.HandlerDelivery.revoke = lambda _: None",
    ),
    "an interrupted job is acked": (
        "acked-without-success",
        "0 4 --features swallows,stop-twice",
        "worker.jobs.handler.Handler.swallowed_cancellation = lambda *_: None",
    ),
    "a worker hoards slow jobs": (
        "held-up",
        "0 4 --features quick-first,two-workers",
        "client.consuming.consumer.Prefetcher._release_idle = lambda *_: None",
    ),
    "each failure looks like a crash": (
        "ordinary-failure-stops-worker",
        "0 4 --features no-retries,bad,nacks,kill",
        "worker.failures.poison.may_have_crashed = lambda message: message.failures",
    ),
    "releases use up the rate": (
        "releases-use-the-rate",
        "0 2 --features slow-rate,two-queues,total",
        "worker.concurrency_limit.prefetcher_of = lambda _: __import__('types').SimpleNamespace(is_limited=False)",
    ),
    "an idle gap brings back long polls": (
        "releases-use-the-rate",
        "2 7 --features gaps,two-queues,total,slow-rate,group-rate",
        (
            "worker.concurrency_limit.ConcurrencyLimit._next_without_slot = "
            "lambda self, consumer: anext(consumer) if self._free > 0 else asyncio.sleep(0.1)"
        ),
    ),
    "periodic jobs waste each lease of a rate": (
        "releases-use-the-rate",
        "1 3 --features gaps,two-queues,total,slow-rate,periodic",
        "worker.concurrency_limit.ConcurrencyLimit.suspend_long_polls = lambda *_: None",
    ),
    "a fixed prefetch is kept while another queue has the slots": (
        "held-up",
        "1 4 --features long,two-queues,total,two-workers,prefetch,trickle",
        "client.consuming.consumer.Consumer.serve = lambda *_, **__: None",
    ),
    "a release makes a suspect": (
        "ordinary-failure-stops-worker",
        "0 4 --features gaps,two-queues,total,no-retries,bad",
        (
            "worker.jobs.isolation._may_have_been_in_a_crash = "
            "lambda job: asyncio.sleep(0, job.delivery.deliveries > job.delivery.failures + 1)"
        ),
    ),
    "prefetched messages overtake a released one": (
        "start-order",
        "6 7 --features gaps,two-queues,total,prefetch",
        "client.consuming.consumer.Prefetcher.release_unstarted = lambda _, delivery: delivery.release()",
    ),
    "a fixed prefetch is released and refilled": (
        "released-again-and-again",
        "6 10 --features gaps,two-queues,total,prefetch",
        (
            "client.consuming.consumer.Consumer.serve = lambda *_, **__: None\n"
            "raftq.client.consuming.consumer.Prefetcher._release_idle = "
            "lambda self, _: (self._release_buffered(1), self.buffer.start_idle_timer(self._release_idle))"
        ),
    ),
}
WITH_A_BUG = """
import asyncio
import raftq.worker.running.run_loop
from tests.worker.simulation.__main__ import main

raftq.{}
raise SystemExit(main())
"""


@pytest.mark.extended
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_the_simulation_finds_a_planted_bug(bug, pytestconfig):
    rule, arguments, code = PLANTED_BUGS[bug]
    command = [sys.executable, "-c", WITH_A_BUG.format(code), *arguments.split()]
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    done = subprocess.run(command, cwd=pytestconfig.rootpath, env=environment, capture_output=True, text=True)
    assert rule in done.stdout, done.stdout + done.stderr
    assert done.returncode == 1
