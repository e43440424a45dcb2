"""The commands of erasure.md remove what the page promises, and leave what it says that they cannot reach."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftq import Client, NewMessage
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs.blocks import ROOT, of
from tests.docs.machines import machines

pytestmark = pytest.mark.slow

QUEUE, DEAD, PERSON, ADDRESS = "bulletins", "bulletins.dead", "customer-42", "ada@example.org"
ERASE, DROP_LOG, RENEW_FOLDERS, BACK_UP, DELETE_OLD = (block.text for block in of(ROOT / "docs/operating/erasure.md"))
OTHERS = [f"other {number}" for number in range(30)]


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

        variables = {"RAFTQ_URL": server.url, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
        first_search, *_, last_search = [
            subprocess.check_output(
                ["/bin/sh", "-c", line], env=os.environ | variables, text=True, stderr=subprocess.STDOUT
            )
            for line in ERASE.splitlines()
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


def files_with_copies(folder):
    """The bodies are too short to be compressed, so a search of the bytes finds them."""
    found = []
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            if ADDRESS.encode() in file.read_bytes():
                found.append(file)
    return found


def fill_and_erase(site):
    site.install()
    with Client(site.urls) as client:
        client.define_queue(QUEUE, {"max_leased_per_group": 1})
        client.enqueue(QUEUE, [NewMessage(body=f"{ADDRESS} {number:0200}", group=PERSON) for number in range(300)])
        client.reject(QUEUE, [message.receipt for message in client.lease(QUEUE)])
        client.enqueue(QUEUE, [NewMessage(body=body, group="customer-1") for body in OTHERS])

    site.run("raftq cluster verify")  # its checkpoint writes the bodies into the database file
    site.run(ERASE)
    assert files_with_copies(site.folder), "the steps for the disks have nothing to remove"


def waiting_bodies(site):
    with Client(site.urls) as client:
        return [message.body for message in client.peek(QUEUE, limit=100).messages]


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_the_steps_for_a_cluster_leave_no_copy_in_any_file(tmp_path):
    with machines(tmp_path, 3) as site:
        fill_and_erase(site)

        assert site.run(DROP_LOG).endswith("the old log is gone\n")
        assert site.run(RENEW_FOLDERS).endswith("all folders are new\n")
        site.run("raftq backup new.raftq")

        assert (files_with_copies(tmp_path), waiting_bodies(site)) == ([], OTHERS)


@pytest.mark.extended
@pytest.mark.timeout(900)
def test_the_steps_for_one_node_leave_no_copy_in_any_file(tmp_path):
    restore = [block.text for block in of(ROOT / "docs/operating/one-node.md") if "deploy orders-2" in block.text]
    with machines(tmp_path, 1) as site:
        fill_and_erase(site)

        assert site.run(BACK_UP).endswith("the backup is complete\n")
        site.run("".join(restore))
        site.wait_ready()
        site.run(DELETE_OLD)

        assert (files_with_copies(tmp_path), waiting_bodies(site)) == ([], OTHERS)


@pytest.mark.quick
@pytest.mark.parametrize("failing", ["systemctl stop", "RAFTQ_DATA", "systemctl start", "cluster replace", "verify"])
def test_no_old_folder_is_deleted_and_no_second_node_is_stopped_after_a_step_has_failed(failing):
    body = f'{{ echo "$*"; [[ $* != *"{failing}"* ]]; }}'
    script = f"raftq() {body}\nssh() {body}\n{RENEW_FOLDERS}"
    output = subprocess.run(["bash", "-c", script], cwd=ROOT, capture_output=True, text=True, check=False).stdout

    assert failing in output.splitlines()[-1]
    assert ("rm -r" in output, "10.0.0.2" in output) == (False, False)
