"""Runs scenarios in a few processes, against one node."""

import logging
import math
import multiprocessing
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from types import ModuleType
from unittest import mock

import pytest

from raftq.client.connection.http import direct_pool
from tests.pairs import plan, properties, scenario, services
from tests.pairs.tables import PLAIN, TABLES

#: Scenarios often wait, so there are more processes than cores. Threads would share the recorder and Django's settings.
PROCESSES = 3


def failures(
    scenarios: Sequence[dict[str, str]], *, processes: int = PROCESSES, reduces: bool = False
) -> Iterator[str]:
    """Run the scenarios, and yield a report for each that fails. reduces: report only the rows that matter."""
    with (
        services.running(with_postgres=any(rows["send"] == "PostgreSQL outbox" for rows in scenarios)) as shared,
        ProcessPoolExecutor(processes, multiprocessing.get_context("spawn"), _set_up_process) as pool,
    ):
        try:
            yield from filter(None, pool.map(partial(_report, shared, reduces=reduces), scenarios))
        finally:
            pool.shutdown(cancel_futures=True)


def _set_up_process() -> None:
    logging.disable()
    mock.patch("raftq.worker.logs.log_sender.CLOSE_SECONDS", services.WAIT_SECONDS).start()
    # No handler blocks its event loop, and each worker would start a process for the guard.
    mock.patch("raftq.client.lease_guard.guard._can_start_processes", return_value=False).start()
    # On a slow machine, lone enqueues would fall back to aiohttp.
    take = direct_pool.DirectPool.take_quickly
    direct_pool.DirectPool.take_quickly = lambda self, url, context, _: take(self, url, context, math.inf)
    direct_pool.CONNECT_SECONDS = services.WAIT_SECONDS
    sys.modules["__main__"] = ModuleType("__main__")  # otherwise the process of each handler would import pytest
    for name in [name for name in os.environ if name.startswith("RAFTQ_")]:
        del os.environ[name]


def _report(shared: services.Services, rows: dict[str, str], *, reduces: bool) -> str | None:
    fault = _run(shared, rows)
    if fault is None:
        return None
    for table in TABLES if reduces else ():
        plainer = rows | {table: PLAIN[table]}
        if plainer != rows and not plan.is_excluded(plainer.items()) and (remaining := _run(shared, plainer)):
            rows, fault = plainer, remaining
    return f"make pairs ONLY='{plan.describe(rows)}'\n    {fault}"


def _run(shared: services.Services, rows: dict[str, str]) -> str | None:
    """Return what is wrong with the scenario, or None."""
    try:
        with scenario.opened(shared, rows) as running:
            running.set_up()
            if plan.is_unsupported(rows):
                properties.check_refusal(running)
            else:
                running.play()
                properties.check_delivery(running)
    except (Exception, pytest.fail.Exception) as error:
        steps = [frame.name for frame in traceback.extract_tb(error.__traceback__) if "tests/pairs/" in frame.filename]
        return f"{type(error).__name__} in {' > '.join(steps[1:])}: {error!s:.700}"
    return None
