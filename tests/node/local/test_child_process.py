"""The settings of a node that `raftq up` runs."""

from pathlib import Path
from unittest import mock

import pytest

from raftq.node.local.child_process import spawn
from raftq.node.local.local_cluster import new_state
from raftq.node.settings import config_sources


def test_a_settings_file_reaches_the_node_except_for_what_raftq_up_sets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "raftq.toml"
    file.write_text('log_level = "debug"\napi_url = "http://h:1"\npeer_address = "h:2"\njoin = true\n')
    monkeypatch.setenv("RAFTQ_CONFIG", str(file))
    state = new_state(tmp_path, 3, 7701)
    with mock.patch("subprocess.Popen") as started:
        spawn(state, state.nodes[1], [])
    [command], options = started.call_args
    flags = dict(flag.removeprefix("--").split("=", 1) for flag in command if "=" in flag)
    config = config_sources.load({name.replace("-", "_"): value for name, value in flags.items()}, options["env"])
    assert (config.log_level, config.join) == ("debug", False)
    assert (config.public_url, config.public_peer_address) == ("http://127.0.0.1:7702", "127.0.0.1:8702")
