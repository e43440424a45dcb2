"""A run fails if a node or a worker logs a defect of raftq, even if no request fails for good."""

import asyncio
import gc
import logging
import os
import subprocess
import sys

import pytest

from raftq.api.state.admission import LeaseSizeEstimator
from raftq.common import defects
from raftq.common.urls import node_url
from tests.api.conftest import client, serve  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep

NODE = """
import structlog
from raftq.node import logs
logs.setup("info", {format!r}, "n1")
log = structlog.get_logger("raftq.api")
log.error("the cluster refuses enqueues: the disk is full")
for error in (KeyError("real"), KeyError("a planted defect")):
    log.error("a request failed", exc_info=error.with_traceback(None))
    try:
        raise error
    except KeyError:
        log.exception("live event stream stopped")
log.error("state machine failed", error="TypeError", traceback="leases.py:1")
"""


@pytest.mark.parametrize("log_format", ["json", "logfmt"])
def test_the_defects_of_a_child_process_are_found_in_its_log_and_without_it(log_format):
    with defects.collect() as take:
        done = subprocess.run([sys.executable, "-c", NODE.format(format=log_format)], capture_output=True, text=True)
        assert [len(take()), len(take())] == [3, 0], done.stderr
    assert len(defects.in_log(done.stderr)) == 3


async def test_a_request_that_fails_with_a_defect_fails_the_run(client, monkeypatch):  # noqa: F811
    await client.enqueue("a")
    monkeypatch.setattr(LeaseSizeEstimator, "begin", lambda *_: 1 / 0)
    outer = os.environ[defects.VARIABLE]
    with pytest.raises(defects.DefectsLogged, match="ZeroDivisionError"), defects.forbid():
        await client("POST", "/v1/queues/jobs/lease", {})
    assert os.environ[defects.VARIABLE] == outer


@pytest.mark.parametrize("job", [lambda: "".missing, lambda: node_url("a b")], ids=["own bug", "refused argument"])
def test_the_exception_of_a_job_is_no_defect(job):
    with defects.collect() as take:
        try:
            job()
        except Exception:
            logging.getLogger("raftq.worker").exception("the job failed")
        else:
            pytest.fail("the job must fail")
        assert take() == []


async def test_bugs_and_unhandled_exceptions_of_the_client_are_defects():
    namespace = {"__name__": "raftq.client.example"}
    exec("def bug(): {}[0]\nasync def task(): raise ValueError", namespace)  # noqa: S102 - test code
    with defects.collect() as take:
        try:
            namespace["bug"]()
        except KeyError:
            logging.getLogger("raftq.worker").exception("the job failed")
        assert len(take()) == 1
        await asyncio.wait([asyncio.create_task(namespace["task"]())])
        await asyncio.sleep(0)
        gc.collect()
        assert ["never retrieved" in text for text in take()] == [True]
