"""The advice of `raftq restore` for a mere look into a backup, with real nodes."""

import shlex
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftq import Client, NextMessage
from raftq.common.free_ports import free_port_range
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow


@contextmanager
def running(folder, *flags):
    """Yield the URL of the cluster's only node."""
    up = Up(Path(folder), *flags)
    try:
        up.wait_for(READY)
        [node] = up.nodes()
        yield node.api_url
    finally:
        up.interrupt()


def free_port():
    return str(free_port_range(1, PEER_PORT_OFFSET))


def test_a_look_into_a_backup_sends_no_error_callback_to_the_live_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with running("live", "--nodes", "1", "--port", free_port()) as url, Client(url) as live:
        monkeypatch.setenv("RAFTQ_URL", url)
        live.queue("refunds").define()
        live.queue("orders").enqueue(7, then=[NextMessage(queue="refunds", body=7, when="failed")])
        assert run("backup", "nightly.raftq")[0] == 0
        live.ack("orders", [message.receipt for message in live.lease("orders")])

        _, said = run("restore", "nightly.raftq", "--queue", "orders", "--as", "copy")
        advice = said.partition("separate cluster: raftq ")[2].partition("\n")[0]
        assert advice == "restore nightly.raftq --data FOLDER --nodes 1 --port 7801"
        assert run(*shlex.split(advice.replace("7801", free_port())))[0] == 0

        with running("FOLDER") as other_url, Client(other_url) as separate:
            assert [message.body for message in separate.peek("orders").messages] == [7]
            separate.delete_queue("orders")
            assert [message.body for message in separate.lease("refunds", wait_seconds=60)] == [7]
        shutil.rmtree("FOLDER")

        assert {queue["name"] for queue in live.queues() if live.stats(queue["name"])["ready"]} == {"copy"}
