"""`cluster.json` is always complete, and no writer undoes another's change."""

import errno
import json
import os
import threading
from pathlib import Path

import pytest

from raftq.common.free_ports import free_port_range
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, LocalCluster

CHANGES = 50


def new_file(folder: Path) -> ClusterFile:
    nodes = [LocalNode(f"n{k}", f"http://127.0.0.1:{k}", f"127.0.0.1:{k + 1000}", 0, "d", "l") for k in (1, 2)]
    file = ClusterFile(folder)
    file.create(LocalClusterState("c1", nodes))
    return file


def count_up(folder: Path, node: str) -> None:
    for _ in range(CHANGES):
        with ClusterFile(folder).change() as state:
            state.node(node).pid = (state.node(node).pid or 0) + 1


@pytest.mark.sweep
def test_readers_find_a_complete_file_and_no_change_is_lost(tmp_path: Path) -> None:
    file = new_file(tmp_path)
    writers = [threading.Thread(target=count_up, args=(tmp_path, node)) for node in ("n1", "n1", "n2")]
    for writer in writers:
        writer.start()
    done = threading.Event()
    seen = []

    def read() -> None:
        while not done.is_set():
            seen.append(json.loads(file.path.read_text())["nodes"][0]["pid"])

    reader = threading.Thread(target=read)
    reader.start()
    for writer in writers:
        writer.join()
    done.set()
    reader.join()
    state = file.read()
    assert state is not None
    assert [node.pid for node in state.nodes] == [2 * CHANGES, CHANGES]
    assert seen == sorted(seen)


def test_a_change_that_fails_is_not_written(tmp_path: Path) -> None:
    file = new_file(tmp_path)
    before = file.path.read_bytes()

    def fail() -> None:
        with file.change() as state:
            state.nodes.clear()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert file.path.read_bytes() == before


def test_the_file_has_the_fields_that_scripts_use(tmp_path: Path) -> None:
    written = json.loads(new_file(tmp_path).path.read_text())
    assert written["cluster_id"] == "c1"
    assert written["nodes"][0].keys() == {
        "id",
        "api_url",
        "peer_address",
        "pid",
        "data",
        "log",
        "kept_down",
        "joins",
        "leaves",
    }


def test_no_file_and_no_node(tmp_path: Path) -> None:
    assert ClusterFile(tmp_path).read() is None
    state = new_file(tmp_path).read()
    assert state is not None
    with pytest.raises(Fatal, match="n1, n2"):
        state.node("n7")


def test_another_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"nodes": 3}')
    with pytest.raises(Fatal) as caught:
        ClusterFile(tmp_path).read()
    assert caught.value.code is Exit.CONFIG


def test_a_folder_that_cannot_be_written_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def open_(path: Path, *_: str) -> None:
        raise OSError(errno.EROFS, "Read-only file system", str(path))

    monkeypatch.setattr(Path, "open", open_)
    with pytest.raises(Fatal, match=r"the file system of .* is read-only: mount it writable") as caught:
        new_file(tmp_path)
    assert caught.value.code is Exit.CONFIG


def test_a_folder_whose_name_is_not_utf_8_is_refused(tmp_path: Path) -> None:
    folder = tmp_path / os.fsdecode(b"d\xff")
    with pytest.raises(Fatal, match="is not UTF-8: use another folder") as refused:
        LocalCluster(folder, size=1, port=free_port_range(1, PEER_PORT_OFFSET))
    assert refused.value.code == Exit.CONFIG


def test_the_data_folder_of_one_node_gets_no_cluster(tmp_path: Path) -> None:
    """The new cluster would not have that data."""
    (tmp_path / "data.mdb").touch()
    with pytest.raises(Fatal, match="start it with raftq node"):
        LocalCluster(tmp_path)
    assert not (tmp_path / "cluster.json").exists()


def test_a_cluster_does_not_start_while_another_process_uses_the_folder_of_a_node(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, size=1, port=free_port_range(1, PEER_PORT_OFFSET))
    lock = FolderLock(tmp_path / "n1")
    with pytest.raises(Fatal, match=r"another process uses .*n1: stop it first") as caught:
        cluster.start_all(seconds=0)
    assert caught.value.code is Exit.FOLDER_IN_USE
    lock.unlock()
    cluster.close()
