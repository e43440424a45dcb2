"""Hooks that print all stacks shortly before a test's timeout, of which a parallel run reports only a crashed worker.

Printing the stack of a running thread can crash the process. So this follows each test's own timeout, unlike pytest's
`faulthandler_timeout`, which would also hit the tests that may take longer.
"""

import faulthandler
import os

import pytest

_SHARE_OF_TIMEOUT = 0.98
_STDERR = pytest.StashKey[int]()


def pytest_configure(config):
    config.stash[_STDERR] = os.dup(2)  # during a test, the original is captured


def pytest_unconfigure(config):
    os.close(config.stash[_STDERR])


def pytest_timeout_set_timer(item, settings):
    faulthandler.dump_traceback_later(_SHARE_OF_TIMEOUT * settings.timeout, file=item.config.stash[_STDERR])


def pytest_timeout_cancel_timer():
    faulthandler.cancel_dump_traceback_later()
