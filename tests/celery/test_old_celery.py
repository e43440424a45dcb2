"""With a real Celery 5.6, a worker refuses to start, and a producer works. `make test SUITE=celery` runs these."""

import os
import subprocess
import sys

import pytest

from tests.support.overlay import install_overlay

pytestmark = [pytest.mark.extended, pytest.mark.real_node]

APPLICATION = """import celery
app = celery.Celery()
app.conf.broker_transport_options = {"timeout_seconds": 120}
@app.task(name="job")
def job(): ...
"""
WORKER = ("-m", "celery", "-A", "shop", "worker", "-c", "1", "--pool")
EMBEDDED_WORKER = "import shop; worker = shop.app.WorkController(pool='solo'); worker.start(); exit(worker.exitcode)"


@pytest.fixture(scope="module")
def old_celery(tmp_path_factory):
    return install_overlay(tmp_path_factory.mktemp("old-celery"), "celery==5.6.*", "kombu==5.6.*")


@pytest.fixture
def run(site, old_celery, tmp_path):
    def run_python(*arguments):
        environment = os.environ | old_celery | {"CELERY_BROKER_URL": site.url(), "RAFTQ_CA": site.ca_file}
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)

    (tmp_path / "shop.py").write_text(APPLICATION)
    return run_python


@pytest.mark.parametrize(
    "arguments",
    [(*WORKER, "prefork"), (*WORKER, "threads"), (*WORKER, "solo"), (*WORKER, "gevent"), ("-c", EMBEDDED_WORKER)],
    ids=["prefork", "threads", "solo", "gevent", "embedded"],
)
def test_a_worker_exits_with_one_message_before_it_leases_a_task(site, run, arguments):
    site.app().send_task("job")
    ended = run(*arguments)
    log = ended.stdout + ended.stderr
    assert (ended.returncode, log.count("needs Celery 5.7"), "Traceback" in log) == (1, 1, False), log
    [task] = site.client.peek("celery", state="ready").messages
    assert task.deliveries == 0


def test_a_producer_sends_its_tasks_without_a_warning(site, run):
    ended = run("-c", "import celery.app.trace, shop; shop.job.delay(); print(celery.__version__)")
    assert (ended.returncode, ended.stdout[:4], ended.stderr) == (0, "5.6.", "")
    assert site.tasks() == ["job"]
