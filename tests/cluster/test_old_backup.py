"""A backup that is older than a queue's retention."""

import re
import subprocess
import sys
import time

import pytest

from raftq import Client
from raftq.node.local.polling import wait_until
from raftq.testing import Server

pytestmark = pytest.mark.slow


def raftq(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "raftq.cli", *map(str, words)], capture_output=True, text=True)


def test_a_restore_says_what_will_expire_and_can_keep_it(tmp_path):
    backup = tmp_path / "backup"
    with Server() as server, Client(server.url) as client:
        for name, seconds in (("invoices", 1800), ("mails", 10 * 86_400)):
            client.define_queue(name, {"retention_seconds": seconds})
            client.queue(name).enqueue(1)
        client.backup(backup)
    node = ["--node-id=n1", "--cluster-id=restored"]
    warned = raftq("restore", backup, *node, "--data", tmp_path / "warned").stdout
    assert re.search(r"invoices \(retention 30.*: all 1 messages will be discarded", warned), warned
    assert ("mails" in warned, "--restart-retention --at-ms" in warned) == (False, True)
    assert "raftq restore FILE --queue NAME --add" in warned
    assert "add --at-ms" in raftq("restore", backup, *node, "--data", tmp_path / "kept", "--restart-retention").stderr

    later_ms = time.time_ns() // 1_000_000 + 86_400_000
    kept = raftq("restore", backup, *node, "--data", tmp_path / "kept", "--restart-retention", "--at-ms", later_ms)
    assert (kept.returncode, "invoices" in kept.stdout) == (0, False), kept
    with Server(*node, f"--data={tmp_path / 'kept'}") as server, Client(server.url) as client:
        [message] = wait_until(lambda: client.lease("invoices"), 60, "the old message")
        assert message.expires_at_ms == later_ms + 1_800_000


def test_the_warning_follows_the_given_time_of_the_restore(tmp_path):
    backup = tmp_path / "backup"
    with Server() as server, Client(server.url) as client:
        client.define_queue("mails", {"retention_seconds": 10 * 86_400})
        client.queue("mails").enqueue(1)
        client.backup(backup)
    node = ["--node-id=n1", "--cluster-id=restored", f"--data={tmp_path / 'restored'}"]
    later_ms = time.time_ns() // 1_000_000 + 11 * 86_400_000
    assert "all 1 messages will be discarded" in raftq("restore", backup, *node, "--at-ms", later_ms).stdout


def test_a_restore_warns_if_the_restarted_retention_has_already_ended(tmp_path):
    backup = tmp_path / "backup"
    with Server() as server, Client(server.url) as client:
        for name, seconds in (("invoices", 1800), ("mails", 86_400)):
            client.define_queue(name, {"retention_seconds": seconds})
            client.queue(name).enqueue(1)
        client.backup(backup)
    node = ["--node-id=n1", "--cluster-id=restored", f"--data={tmp_path / 'restored'}"]
    earlier_ms = time.time_ns() // 1_000_000 - 3_600_000
    warned = raftq("restore", backup, *node, "--restart-retention", "--at-ms", earlier_ms).stdout
    assert ("invoices" in warned, "mails" in warned) == (True, False), warned
