"""A test skips if the machine lacks a program that it needs. `.ci/run` installs them all, so there it fails."""

import os
from typing import NoReturn

import pytest


def is_all_required() -> bool:
    return os.environ.get("MISSING_PROGRAMS") == "fail"


def skip_or_fail(why: str) -> NoReturn:
    __tracebackhide__ = True
    if is_all_required():
        pytest.fail(why)
    pytest.skip(why)
