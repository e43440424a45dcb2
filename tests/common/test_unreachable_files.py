"""A file that cannot be reached does not count as missing.

Root may enter every folder, so a link to itself stands for a closed folder. `Path.exists` returns False for both.
"""

import pytest

from raftq.cli.main import run
from raftq.common import paths
from raftq.node import bootstrap_record
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.local.local_cluster import new_state
from raftq.node.offline.offline_backup import node_folders
from raftq.node.settings import config_sources
from raftq.node.settings.config import Config
from raftq.outbox.connections import SqliteConnection
from raftq.storage import log_format

CAUSE = "Too many levels of symbolic links"


@pytest.fixture
def closed(tmp_path):
    folder = tmp_path / "n2"
    folder.symlink_to(folder)
    return folder


def test_only_a_file_that_is_certainly_absent_is_missing(tmp_path, closed):
    (tmp_path / "file").touch()
    assert paths.exists(tmp_path / "file")
    assert not any(paths.exists(tmp_path / name) for name in ("none", "none/file", "file/file"))
    with pytest.raises(OSError, match=CAUSE):
        paths.exists(closed / "file")


def test_a_node_that_cannot_reach_its_bootstrap_record_creates_no_cluster(tmp_path, closed):
    config = Config(node_id="n1", cluster_id="c1", data=tmp_path, bootstrap_record_file=str(closed / "record"))
    with pytest.raises(Fatal, match=f"cannot read .*{CAUSE}"):
        bootstrap_record.restrict(config, "uuid", is_empty=True)


def test_a_linked_bootstrap_record_beside_the_settings_counts_although_it_cannot_be_reached(tmp_path, closed):
    (tmp_path / "bootstrap-record").symlink_to(closed / "record")
    file = tmp_path / "node.toml"
    file.write_text('node_id = "n1"\ncluster_id = "c1"\ndata = "/data"\nmembers = "n1=127.0.0.1:7801"\n')

    config = config_sources.load({}, {}, file)
    assert config.bootstrap_record_file == str(tmp_path / "bootstrap-record")


def test_a_backup_of_a_stopped_cluster_leaves_out_no_folder_that_it_cannot_enter(tmp_path, closed):
    ClusterFile(tmp_path).create(new_state(tmp_path, 3, 7701))
    for name in "n1", "n3":
        (tmp_path / name).mkdir()
        (tmp_path / name / "data.mdb").touch()

    with pytest.raises(Fatal, match=f"cannot read {closed}: {CAUSE}"):
        node_folders([tmp_path])


def test_a_command_says_why_it_cannot_read_a_data_folder(closed):
    with pytest.raises(Fatal, match=f"cannot read {closed}: {CAUSE}"):
        run(["recover", "--look", str(closed)])


def test_write_says_why_it_cannot_read_its_file(closed):
    with pytest.raises(Fatal, match=CAUSE) as caught:
        run(["write", "jobs", str(closed / "lines")])
    assert caught.value.code is Exit.FILE_REFUSED


def test_a_relay_says_why_it_cannot_open_its_database(closed):
    with pytest.raises(OSError, match=CAUSE):
        SqliteConnection(closed / "shop.db").execute("SELECT 1")


def test_a_log_that_cannot_be_listed_does_not_count_as_empty(closed):
    with pytest.raises(OSError, match=CAUSE):
        log_format.segments(closed)
