"""A test fails if raftq logs a defect during it, in any process. See `raftq.common.defects`.

A test that causes a defect on purpose has the mark `plants_defects`, or the word "planted" in its exception. A test
that captures structlog's events checks them itself.
"""

import pytest
import structlog

from raftq.common import defects


@pytest.fixture(scope="session", autouse=True)
def take_defects():
    with defects.collect() as take:
        yield take
        assert take() == [], "a fixture of several tests has logged a defect while it ended"


@pytest.fixture(autouse=True)
def no_defects(request, take_defects):
    processors = structlog.get_config()["processors"]
    if defects.inspect_event not in processors:  # for nodes in this process, which do not use `logging`
        processors.insert(0, defects.inspect_event)
    yield
    found = take_defects()
    if found and request.node.get_closest_marker("plants_defects") is None:
        pytest.fail(f"raftq has logged {len(found)} internal errors. The first is:\n{found[0]}", pytrace=False)
