"""A node starts on data whose log stopped 0.4.0 with an exception, and has lost no message.

`python -m tests.storage.formats.stopped` has recorded the data.
"""

import sys
from pathlib import Path

import pytest

from tests.storage.formats import views
from tests.storage.formats.real_node import Request, ask, running
from tests.storage.helpers import FORMATS

pytestmark = pytest.mark.slow

STOPPED = FORMATS / "stopped"
#: The bodies in each queue, without that of the one message that was deleted.
BODIES = {
    "surplus_turn": {"jobs": list(range(519))},
    "missing_count": {"jobs": [3, 4], "dead1": [1], "dead2": [2]},
}


@pytest.mark.parametrize("story", BODIES)
def test_a_node_that_an_exception_has_stopped_starts_and_delivers_every_message(story: str, tmp_path: Path) -> None:
    views.copy_killed(STOPPED / story, tmp_path / "n1")
    with running([sys.executable, "-P", "-m", "raftq.cli"], tmp_path / "n1") as (port, _):
        for queue, expected in BODIES[story].items():
            bodies: list[int] = []
            while len(bodies) < len(expected):
                lease = {"max": 1_000, "wait_seconds": 20, "lease_seconds": 3_600}
                status, leased = ask(port, Request("POST", f"/v1/queues/{queue}/lease", lease))
                assert status == 200, leased
                assert leased["messages"], f"{queue} has delivered only {bodies}"
                bodies += [message["body"] for message in leased["messages"]]
            assert sorted(bodies) == expected
