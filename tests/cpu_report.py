"""A pytest plugin that lists the tests that use too much CPU time for `make test`. It fails no test.

A test's time includes its own fixtures and the processes that it waited for, but no fixture that tests share.
"""

import os
from collections.abc import Generator
from typing import Any

import pytest

SECONDS_MAX = 1.0
_LISTED_MAX = 5


class Stopwatch:
    """Measures the CPU time of this process and of its exited children. Pauses may nest."""

    def __init__(self) -> None:
        self._seconds = self._last = 0.0
        self._pauses = 0

    def take_seconds(self) -> float:
        """Return the time since the previous call."""
        self._advance()
        seconds, self._seconds = self._seconds, 0.0
        return seconds

    def pause(self) -> None:
        self._advance()
        self._pauses += 1

    def resume(self) -> None:
        self._advance()
        self._pauses -= 1

    def _advance(self) -> None:
        now = sum(os.times()[:4])
        if not self._pauses:
            self._seconds += now - self._last
        self._last = now


_stopwatch = Stopwatch()


def pytest_runtest_logstart() -> None:
    _stopwatch.take_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, Any, Any]:
    if fixturedef.scope == "function":
        return (yield)
    # Finalizers run in reverse order, so these two enclose the fixture's teardown.
    fixturedef.addfinalizer(_stopwatch.resume)
    _stopwatch.pause()
    try:
        return (yield)
    finally:
        _stopwatch.resume()
        fixturedef.addfinalizer(_stopwatch.pause)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    report = yield
    if call.when == "teardown":
        report.cpu_seconds = _stopwatch.take_seconds()  # xdist sends a report's attributes to the main process
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = [report for report in terminalreporter.stats.get("", []) if "quick" not in report.keywords]
    measured = [(getattr(report, "cpu_seconds", 0.0), report.nodeid) for report in reports]
    if slow := sorted((each for each in measured if each[0] > SECONDS_MAX), reverse=True):
        terminalreporter.section(f"{len(slow)} tests used over {SECONDS_MAX:g} s of CPU time. The costliest:")
        for seconds, name in slow[:_LISTED_MAX]:
            terminalreporter.line(f"{seconds:5.1f} s  {name}")
