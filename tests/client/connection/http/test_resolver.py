"""The lookup of a node's host name."""

import subprocess
import sys

import pytest

#: No timer wakes this loop, so only the end of the lookup can.
LOOKUP = """
import gevent.monkey
gevent.monkey.patch_all()
import asyncio, socket, time
from raftq.client.connection.http.resolver import addresses_of

socket.getaddrinfo = lambda *arguments, **options: time.sleep(0.05) or ["found"]
print(*asyncio.run(addresses_of("node", 7701)))
"""


@pytest.mark.sweep
def test_under_gevent_a_finished_lookup_wakes_the_event_loop():
    assert subprocess.check_output([sys.executable, "-c", LOOKUP], text=True, timeout=120) == "found\n"
