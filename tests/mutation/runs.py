"""Runs collected tests in forked processes, so that imports and collection are paid only once."""

import os
import signal
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import pytest


class Run(NamedTuple):
    #: The duration of each test that has passed.
    seconds: dict[pytest.Item, float]
    #: The test that has ended the run, and why.
    failed: pytest.Item | None = None
    reason: str = ""


def run(tests: Sequence[pytest.Item], prepare: Callable[[], object], limit: Callable[[pytest.Item], float]) -> Run:
    """Call `prepare` in a new process, and run the tests there until one fails or exceeds its limit in seconds."""
    seconds = {}
    with _forked(tests, prepare) as reports:
        reports.recv()  # raises EOFError if `prepare` has failed
        for test in tests:
            if not reports.poll(limit(test)):
                return Run(seconds, test, "hangs")
            try:
                report = reports.recv()
            except EOFError:
                return Run(seconds, test, "crashes")
            if isinstance(report, str):
                return Run(seconds, test, report)
            seconds[test] = report
    return Run(seconds)


def notices(test: pytest.Item, plant: Callable[[], object], plant_original: Callable[[], object]) -> bool:
    """Return whether the test passes without the mutant, and then fails with it.

    The control run also measures how busy the machine is. A test hangs if it takes over ten times as long.
    """
    control = run([test], plant_original, lambda _: 600)
    if control.failed:
        print(f"UNRELIABLE {test.nodeid}: without the mutant, it {control.reason}", flush=True)
        return False
    return run([test], plant, lambda _: 2 + 10 * control.seconds[test]).failed is not None


class _Reporter:
    def __init__(self, reports: Connection) -> None:
        self._reports = reports

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._reports.send(f"fails: {report.longreprtext}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self) -> Any:
        return "", "", ""  # prints nothing


@contextmanager
def _forked(tests: Sequence[pytest.Item], prepare: Callable[[], object]) -> Iterator[Connection]:
    reader, writer = Pipe(duplex=False)
    if (child := os.fork()) == 0:
        try:
            os.setpgid(0, 0)
            reader.close()
            prepare()
            _run_and_report(tests, writer)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    writer.close()
    try:
        yield reader
    finally:
        os.killpg(child, signal.SIGKILL)  # also the processes of an interrupted test
        os.waitpid(child, 0)
        reader.close()


def _run_and_report(tests: Sequence[pytest.Item], reports: Connection) -> None:
    tests[0].config.pluginmanager.register(_Reporter(reports))
    reports.send("ready")
    for test, following in zip(tests, [*tests[1:], None], strict=True):
        start = time.monotonic()
        test.config.hook.pytest_runtest_protocol(item=test, nextitem=following)
        reports.send(time.monotonic() - start)
