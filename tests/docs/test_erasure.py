"""The commands of erasure.md remove what the page promises, and leave what it says that they cannot reach."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftq import Client
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs.blocks import ROOT, of

pytestmark = pytest.mark.slow

QUEUE, DEAD, PERSON, ADDRESS = "bulletins", "bulletins.dead", "customer-42", "ada@example.org"


def test_the_procedure_erases_one_persons_messages_and_keeps_other_waiting_messages(tmp_path):
    def is_in_archive_files():
        return any(
            ADDRESS.encode() in file.read_bytes() for file in (tmp_path / "archive").rglob("*") if file.is_file()
        )

    with Server("--archive-seconds=1d", f"--data={tmp_path}") as server, Client(server.url) as client:
        settings = {"max_leased_per_group": 3, "fair": True, "group_rate_limit": 9, "rate_seconds": 0.1}
        client.define_queue(QUEUE, {"result_seconds": 3600, "dedup_window_seconds": 3600} | settings)
        queue = client.queue(QUEUE)
        for number, delay in enumerate([0, 0, 0, 0, 3600]):
            queue.enqueue(ADDRESS, group=PERSON, delay_seconds=delay, dedup_id=str(number))
        done, failed, dead = client.lease(QUEUE, max=3, lease_seconds=3600)
        queue.enqueue("bob@example.org", group=f"{PERSON}0")
        client.pause(QUEUE, group=PERSON)
        client.ack(QUEUE, [done.receipt], results=[ADDRESS])
        client.reject(QUEUE, [failed.receipt], reason=f"{ADDRESS} has bounced")
        client.change_queue(QUEUE, {"dead_letter_queue": DEAD})
        client.reject(QUEUE, [dead.receipt])
        assert ADDRESS in repr(client.archived(QUEUE))
        wait_until(is_in_archive_files, 60, "the archive to be written")

        [block] = of(ROOT / "docs/operating/erasure.md")
        variables = {"RAFTQ_URL": server.url, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
        first_search, *_, last_search = [
            subprocess.check_output(
                ["/bin/sh", "-c", line], env=os.environ | variables, text=True, stderr=subprocess.STDOUT
            )
            for line in block.text.splitlines()
        ]

        assert DEAD in first_search
        assert f"raftq queues resume {QUEUE} --group {PERSON}" in first_search
        assert "bob" not in first_search
        assert done.id in first_search
        assert QUEUE not in last_search
        assert [message.body for message in client.peek(QUEUE).messages] == ["bob@example.org"]
        assert (client.stats(QUEUE)["delayed"], client.stats(DEAD)["ready"]) == (0, 0)
        wait_until(lambda: not is_in_archive_files(), 60, "the archive to be overwritten")

        def is_gone_from_backups():  # the window of the rate limit has to pass
            client.backup(file := tmp_path.with_name(f"{tmp_path.name}.backup"))
            return not re.search(f"{PERSON}(?!0)".encode(), file.read_bytes())

        wait_until(is_gone_from_backups, 60, "a backup without the group key")
        assert client.job(QUEUE, done.id).result == ADDRESS
        assert ADDRESS not in repr(client.job(QUEUE, failed.id))  # its dead letter was deleted
        assert queue.enqueue("again", dedup_id="0").duplicate
