"""The ids by which raftq recognizes a retry differ between copies of a process."""

import itertools
import subprocess
import sys

import pytest

from raftq import NewMessage
from raftq.client.connection.request_ids import FRESH, request_fields
from raftq.outbox.row_ids import new_id

FORKS = """
import os, random, time
from raftq import NewMessage
from raftq.client.connection.request_ids import FRESH, request_fields
from raftq.outbox.row_ids import new_id
time.time_ns = lambda: 0
for _ in range(3):
    random.seed(1)
    os.write(1, f"{request_fields(FRESH)['request_id']} {new_id(NewMessage(body=1))} ".encode())
    if os.fork():
        os.wait()
"""


@pytest.mark.slow
def test_forked_processes_make_different_ids():
    assert len(set(subprocess.check_output([sys.executable, "-c", FORKS]).split())) == 2 * (1 + 2 + 4)


def test_clones_with_the_same_random_bytes_make_different_ids(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.urandom", bytes)
        patch.setattr("random._urandom", bytes)
        patch.setattr("time.time_ns", itertools.count().__next__)
        ids = [(request_fields(FRESH)["request_id"], new_id(NewMessage(body=1))) for _ in range(2)]
    assert len({*ids[0], *ids[1]}) == 4
