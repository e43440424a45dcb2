"""Real Celery workers, with the smallest grants that the manual names. `make test SUITE=celery` runs these."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from raftq.bench.cluster import LOG_FILE, running_process
from raftq.celery import declare
from raftq.node.local.polling import wait_until
from raftq.queues.features.single_starts import REASON
from tests.celery.helpers import packed_call

pytestmark = [pytest.mark.extended, pytest.mark.real_node]

WORKER = ("consume:celery", "produce:celery", "produce:celeryev")
CONTROL = ("read:celery.pidbox", "produce:celery.pidbox", "read:reply.celery.pidbox", "produce:reply.celery.pidbox")


@pytest.fixture
def start(site, tmp_path):
    def start_worker(*flags, lease_seconds=900, grants=WORKER + CONTROL, **environment):
        environment |= {"CELERY_BROKER_URL": ";".join([site.url(*grants)] * 2), "RAFTQ_CA": site.ca_file}
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "1", "-l", "info", *flags]
        process = running_process(command, tmp_path, environment | {"LEASE_SECONDS": str(lease_seconds)})
        return site.stack.enter_context(process)

    shutil.copy(Path(__file__).with_name("shop.py"), tmp_path)
    declare(site.app())
    yield start_worker
    print((tmp_path / LOG_FILE).read_text())


def runs(folder):
    path = folder / "runs"
    return sorted(path.read_text().split()) if path.exists() else []


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_a_pool_runs_tasks_obeys_commands_and_sends_events(site, start, tmp_path, pool):
    app = site.app("produce:celery", *CONTROL)
    with site.app("read:celeryev").connection() as monitor:
        events = []
        receiver = app.events.Receiver(monitor, {"*": lambda event: events.append(event["type"])})
        consumer = monitor.Consumer([receiver.queue], callbacks=[receiver._receive], no_ack=True)
        worker = start("--pool", pool, "--task-events", *["--without-mingle"] * (pool != "prefork"))
        for number in range(10):
            app.send_task("job", [number], {"retries": number == 0})
        with consumer:  # at once, because events expire
            while "task-received" not in events:
                monitor.drain_events(timeout=120)
        wait_until(lambda: not site.tasks(), 120, "all tasks are acked")
        assert wait_until(lambda: app.control.ping(limit=1, timeout=5), 120, "the worker responds")
        stats = wait_until(lambda: app.control.inspect(limit=1, timeout=5).stats(), 120, "the worker sends its stats")
        assert ("raftqs://" in str(stats), "rq_" in str(stats)) == (True, False)
        app.control.revoke("unwanted", reply=pool == "gevent", limit=1, timeout=120)
        app.send_task("job", ["revoked"], task_id="unwanted")
        wait_until(lambda: not site.tasks(), 120, "the revoked task is acked")
        worker.terminate()
    assert runs(tmp_path) == list("00123456789")


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_only_final_failures_become_dead_letters_and_each_has_its_reason(site, start, pool):
    site.client.define_queue("celery", {"dead_letter_queue": "dead", "max_failures": 2})
    reasons = {"raises": "KeyError: 'vat_rate'", "retries": "OSError: attempt 2", "recurses": "RecursionError"}
    reasons |= {"rejects": "Reject: no stock", "requeues": "Reject: no stock"}
    reasons |= {"hangs": "TimeLimitExceeded"} if pool in ("prefork", "gevent") else {}
    app = site.app()
    for how in ("succeeds", "is replaced", "is ignored", *reasons):
        app.send_task("end", [how], task_id=how, time_limit=0.2 if how == "hangs" else None)
    app.send_task("renamed", task_id="unknown")
    app.send_task("end", ["succeeds"], task_id="expired", expires=-1)
    app.send_task("end", ["succeeds"], task_id="pickled", serializer="pickle")
    with app.producer_or_acquire() as producer:
        producer.publish({}, routing_key="celery", headers={"id": "no task"})
        producer.publish("{", routing_key="celery", headers={"id": "broken"}, content_type="application/json")
    reasons |= {"unknown": "NotRegistered", "expired": "expired: ", "pickled": "ContentDisallowed"}
    reasons |= {"no task": "not a Celery task", "broken": "DecodeError"}
    start("--pool", pool, "--without-mingle", REJECT_FAILURES="1")
    wait_until(lambda: not site.tasks(), 120, "all tasks are settled")
    letters = site.client.peek("dead", limit=100).messages
    assert sorted(letter.body["headers"]["id"] for letter in letters) == sorted(reasons)
    for letter in letters:
        how = letter.body["headers"]["id"]
        assert reasons[how] in f"{letter.dead_letter.reason} {letter.nack_reason}"
        assert how != "raises" or letter.dead_letter.traceback.startswith('File "shop.py"')


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_the_first_task_of_a_process_sends_its_retry_once_despite_a_crash(site, start, tmp_path, method):
    site.app().send_task("retry_and_crash")
    start("--without-mingle", START_METHOD=method)
    wait_until(lambda: not site.tasks(), 120, "all tasks are settled")

    assert runs(tmp_path) == ["first", "first", "retry"]


def start_endless_task(site, start, folder, pool):
    """Return the worker, when Celery's main process knows that its task without `acks_late` runs."""

    def is_active():
        return any((site.app().control.inspect(limit=1, timeout=5).active() or {}).values())

    site.app().send_task("job", ["endless", "never"])
    worker = start("--pool", pool, "--without-mingle", EARLY_ACKS="1")
    wait_until(lambda: runs(folder) and (pool != "prefork" or is_active()), 120, "the task runs")
    return worker


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_the_running_task_of_a_killed_worker_becomes_a_dead_letter(site, start, tmp_path, pool):
    os.killpg(start_endless_task(site, start, tmp_path, pool).pid, signal.SIGKILL)
    [task] = site.client.peek("celery", state="leased").messages
    site.client.end_leases("celery", ids=[task.id])

    [letter] = site.client.peek("celery.dead").messages
    assert (site.tasks(), letter.dead_letter.reason) == ([], REASON)


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent"])  # a thread cannot be interrupted
def test_a_task_that_a_cold_shutdown_interrupts_becomes_a_dead_letter(site, start, tmp_path, pool):
    start_endless_task(site, start, tmp_path, pool).send_signal(signal.SIGQUIT)
    wait_until(lambda: not site.tasks(), 120, "the task has left its queue")

    assert site.tasks("celery.dead") == ["job"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_without_acks_late_only_a_task_that_has_not_reached_its_end_is_kept(site, start, pool):
    ends = ["succeeds", "raises", "retries", "is replaced", "is ignored", "rejects", "requeues"]
    ends += {"prefork": ["hangs", "exits"], "gevent": ["hangs"]}.get(pool, [])
    app = site.app()
    for how in ends:
        app.send_task("end", [how], task_id=how, time_limit=0.2 if how == "hangs" else None)
    app.send_task("renamed", task_id="unknown")
    with app.producer_or_acquire() as producer:
        producer.publish("{", routing_key="celery", headers={"id": "broken"}, content_type="application/json")

    start("--pool", pool, "--without-mingle", EARLY_ACKS="1")
    wait_until(lambda: not site.tasks(), 120, "all tasks are settled")

    kept = {letter.body["headers"]["id"] for letter in site.client.peek("celery.dead").messages}
    assert kept == {"unknown", "broken"} | ({"exits"} & set(ends))


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_among_quick_tasks_revokes_rate_limits_and_results_work_and_leave_no_dead_letter(site, start, tmp_path, pool):
    site.client.define_queue("celery.dead", {})
    (tmp_path / "results").mkdir()
    backend = f"file://{tmp_path}/results"
    app = site.app(*CONTROL, result_backend=backend)
    worker = start("--pool", pool, "--without-mingle", EARLY_ACKS="1", CELERY_RESULT_BACKEND=backend)
    wait_until(lambda: app.control.revoke(["70", "90"], reply=True, limit=1, timeout=5), 120, "the worker responds")

    site.client.enqueue("celery", [packed_call("job" if number % 25 else "limited", number) for number in range(150)])
    wait_until(lambda: not site.tasks(), 120, "all tasks are settled")
    worker.terminate()

    assert (sorted(map(int, runs(tmp_path))), site.tasks("celery.dead")) == (sorted({*range(150)} - {70, 90}), [])
    assert [app.AsyncResult(number).state for number in ("69", "70", "125")] == ["SUCCESS", "REVOKED", "SUCCESS"]


def test_prefork_skips_hundreds_of_waiting_tasks_that_it_has_lost_and_then_runs_each_once(site, start, tmp_path):
    def received_count():
        return (tmp_path / LOG_FILE).read_text().count("] received")

    site.app().send_task("job", ["long", "go"])
    site.client.enqueue("celery", [packed_call("job", number) for number in range(450)])
    worker = start("--without-mingle", "--prefetch-multiplier", "500", EARLY_ACKS="1")
    wait_until(lambda: runs(tmp_path) and received_count() > 450, 120, "the tasks wait in the worker")

    site.client.change_queue("celery", {"paused": True})
    waiting = site.client.peek("celery", state="leased", limit=500).messages[1:]
    site.client.end_leases("celery", ids=[task.id for task in waiting])
    (tmp_path / "go").touch()
    wait_until(lambda: not site.tasks(state="leased"), 120, "the long task has ended")

    site.client.change_queue("celery", {"paused": False})
    wait_until(lambda: worker.poll() is not None or not site.tasks(), 120, "all tasks are settled")
    assert (worker.poll(), runs(tmp_path)) == (None, sorted(["long", *map(str, range(450))]))


def test_a_warm_shutdown_returns_a_task_that_prefork_has_written_to_a_retiring_process(site, start, tmp_path):
    def write_count():
        workers = site.app().control.inspect(limit=1, timeout=5).stats() or {}
        return sum(each["pool"]["writes"]["total"] for each in workers.values())

    (tmp_path / "no exit").touch()
    site.client.enqueue("celery", [packed_call("job", number) for number in range(3)])
    worker = start("--without-mingle", "--max-tasks-per-child=1", EARLY_ACKS="1")
    wait_until(lambda: runs(tmp_path) and write_count() == 2, 120, "the second task is written")

    worker.terminate()
    wait_until(lambda: "Warm shutdown" in (tmp_path / LOG_FILE).read_text(), 120, "the worker stops")
    (tmp_path / "no exit").unlink()
    worker.wait(120)
    assert len(runs(tmp_path)) + len(site.tasks(state="ready")) == 3


def test_a_restart_hides_no_task_and_repeats_none(site, start, tmp_path):
    def is_active():
        return any((app.control.inspect(limit=1, timeout=5).active() or {}).values())

    app, worker = site.app("produce:celery", *CONTROL), start("--without-mingle")
    app.send_task("job", ["slow", "go"])
    wait_until(lambda: runs(tmp_path), 120, "the task runs")
    # At shutdown, Celery's pool forgets a task whose start it has not noticed yet, and never acks it.
    wait_until(is_active, 120, "Celery's main process knows that the task runs")
    worker.terminate()
    wait_until(lambda: "Warm shutdown" in (tmp_path / LOG_FILE).read_text(), 120, "the worker stops")
    for number in range(3):
        app.send_task("job", [number])
    (tmp_path / "go").touch()
    assert worker.wait(120) == 0
    assert site.tasks(state="leased") == []
    assert len(runs(tmp_path)) + len(site.tasks()) == 4


@pytest.mark.parametrize("pool", ["solo", "gevent"])
def test_a_lease_is_extended_until_the_worker_is_killed_even_if_a_task_holds_the_gil(site, start, tmp_path, pool):
    def is_extended(seconds):
        page = site.client.read("/v1/queues/celery/messages?state=leased", dict)
        return any(message["deadline_ms"] - message["leased_at_ms"] > 1100 * seconds for message in page["messages"])

    def survives(lease_seconds):
        count = len(runs(tmp_path))
        worker = start("--without-mingle", "--pool", pool, lease_seconds=lease_seconds)
        wait_until(lambda: len(runs(tmp_path)) > count, 120, "the task runs")
        outcome = wait_until(lambda: is_extended(lease_seconds) or site.tasks(state="ready"), 120, "the lease changes")
        os.killpg(worker.pid, signal.SIGKILL)
        wait_until(lambda: site.tasks(state="ready"), 120, "the task returns")
        return outcome is True

    (tmp_path / "runs").touch()
    site.app().send_task("hold_gil")
    assert survives(2) or survives(20)  # on a slow machine, the short lease can end before its first extension


def test_a_worker_whose_enqueues_are_refused_starts_and_keeps_a_task_that_retries(site, start, tmp_path):
    site.app().send_task("job", ["again"], {"retries": 1})
    worker = start(grants=("consume:celery", "read:*"), BACKOFF_SECONDS="0.2")  # like a full disk, it refuses enqueues
    wait_until(lambda: worker.poll() or not site.tasks() or len(runs(tmp_path)) >= 2, 120, "the task has run twice")
    assert (worker.poll(), site.tasks()) == (None, ["job"])


def test_beat_and_replaced_processes_work_after_their_forks(start, tmp_path):
    start("--without-mingle", "--beat", "--max-tasks-per-child=1")
    wait_until(lambda: len(runs(tmp_path)) >= 2, 120, "the periodic task has run twice")


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_task_is_kept_until_its_next_step_or_callback_is_sent(site, start, tmp_path, pool):
    def job(name, **options):
        return app.signature("job", [name], immutable=True, **options)

    def have_run_twice():
        return all(runs(tmp_path).count(name) >= 2 for name in ("chain", "link"))

    app = site.app()
    on_error = app.signature("on_error")
    declare(app, "other")
    (job("chain") | job("step", queue="other")).apply_async(link_error=on_error)
    job("link").apply_async(link=job("callback", queue="other"), link_error=on_error)
    # These two fail: one has called `delay()` itself, and the other's callback can never be sent.
    app.send_task("send", ["other"], link_error=on_error)
    app.send_task("large", link=app.signature("job"), link_error=on_error)
    worker = start("--without-mingle", "--pool", pool, "-c", "2", grants=(*WORKER, "read:*"), BACKOFF_SECONDS="0.2")
    wait_until(lambda: not site.tasks() or have_run_twice(), 120, "the tasks return")
    wait_until(lambda: set(site.tasks()) <= {"job"}, 120, "the other tasks have failed")
    assert site.tasks() == ["job", "job"]
    worker.terminate()
    worker.wait(120)
    start("--without-mingle", "--pool", pool, grants=(*WORKER, "read:*", "produce:other"))
    wait_until(lambda: not site.tasks(), 120, "the tasks are acked")
    assert site.tasks("other") == ["job", "job"]
    assert [run for run in runs(tmp_path) if run not in ("chain", "link")] == ["OperationalError"] * 2


def test_a_worker_whose_celery_lacks_a_patched_name_runs_and_says_once_what_is_off(site, start, tmp_path):
    with (tmp_path / "shop.py").open("a") as shop:
        shop.write("import celery.app.trace\ndel celery.app.trace.TraceInfo.handle_reject\n")
    site.app().send_task("job", ["first"])
    start("--without-mingle", "--logfile", "own.log")
    wait_until(lambda: runs(tmp_path), 120, "the task runs")
    assert (tmp_path / "own.log").read_text().count("is off, because Celery") == 1
