"""Power cuts need FUSE. Without it these tests are skipped."""

import functools

import pytest

from tests.power import mount
from tests.support.missing import skip_or_fail

_why_not = functools.cache(mount.why_not)


@pytest.fixture
def power() -> None:
    """Skip the test with the reason if no file system can be mounted."""
    if (why := _why_not()) is not None:
        skip_or_fail(why)
