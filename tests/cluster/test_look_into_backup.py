"""A mere look into a backup, under another queue name, with real nodes."""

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

        assert run("restore", "nightly.raftq", "--queue", "orders", "--as", "copy")[0] == 0
        assert [message.body for message in live.peek("copy").messages] == [7]
        live.delete_queue("copy")

        # The callback of a later failure arrives after any that the deletion would have sent.
        live.queue("orders").enqueue(8, then=[NextMessage(queue="refunds", body=8, when="failed")])
        live.reject("orders", [message.receipt for message in live.lease("orders")])
        assert [message.body for message in live.lease("refunds", max=10, wait_seconds=60)] == [8]
