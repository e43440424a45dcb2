"""A node that has been in a cluster never creates that cluster again."""

import shutil
from pathlib import Path

import pytest

from raftq import Client
from raftq.cli.main import run
from raftq.node import bootstrap_record
from raftq.node.exit_codes import Fatal
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.node.settings.config import Config


def config_with(file, cluster_id="c1"):
    return Config(node_id="n1", cluster_id=cluster_id, data=Path("/data"), bootstrap_record_file=str(file))


@pytest.mark.parametrize(
    ("cluster_id", "uuid", "is_empty", "joins"),
    [
        ("c1", "first", False, False),
        ("c1", "first", True, True),
        ("c1", "second", True, True),
        ("c1", "second", False, True),  # a learner that restarts before it has received a configuration
        ("c2", "second", True, False),
    ],
)
def test_only_the_first_folder_of_a_cluster_starts_without_join(tmp_path, cluster_id, uuid, is_empty, joins):
    file = tmp_path / "record"
    file.write_text("cut-of")
    bootstrap_record.add(file, "c1", "first")
    bootstrap_record.add(file, "c1", "second")
    assert bootstrap_record.restrict(config_with(file, cluster_id), uuid, is_empty=is_empty).join is joins


def test_an_unreadable_record_stops_the_start(tmp_path):
    with pytest.raises(Fatal, match="cannot read"):
        bootstrap_record.restrict(config_with(tmp_path), "uuid", is_empty=True)


@pytest.mark.slow  # starts four processes
def test_a_node_waits_after_the_loss_of_its_disk_and_can_still_be_restored(settings, start, tmp_path):
    record, file, backup = tmp_path / "bootstrap-record", tmp_path / "raftq.toml", tmp_path / "backup"
    record.touch()
    file.touch()

    def wipe(node):
        node.process.kill()
        node.process.wait()
        shutil.rmtree(settings["data"])

    for cluster_id in ("old", "c1"):
        node = start([f"--config={file}", *settings.but(cluster_id=cluster_id).flags])
        node.wait_ready()
        wait_until(lambda name=cluster_id: name in bootstrap_record.read(record), 60, "the record")
        if cluster_id == "old":
            with Client(settings.url) as client:
                client.queue("jobs").enqueue("hello")
                client.backup(backup)
        wipe(node)

    flags = [f"--config={file}", *settings.flags]
    node = start(flags)
    status = wait_until(lambda: http_probe.cluster_status(settings.url), 60, "a response")
    assert (status["leader"], status["nodes"]) == (None, [])
    assert "this node does not create it again" in node.log.read_text()
    wipe(node)

    assert run(["restore", str(backup), *flags]) == 0
    start(flags).wait_ready()
    with Client(settings.url) as client:
        client.queue("jobs").enqueue("again")
        assert client.stats("jobs")["ready"] == 2
    wait_until(lambda: http_probe.request("GET", f"{settings.url}/readyz").status == 200, 60, "readiness")
