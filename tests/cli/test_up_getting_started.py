"""The first steps that `raftq up` prints."""

import shlex
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftq.cli.local.local_nodes import require_running_cluster
from raftq.cli.local.up import _show_first_steps
from raftq.node.exit_codes import Fatal
from raftq.node.local.local_credentials import ca_file_path

URLS = ["https://127.0.0.1:7701", "https://127.0.0.1:7702"]


def test_the_exported_url_names_all_nodes_and_works_in_any_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    cluster: Any = SimpleNamespace(secure=object(), nodes=[SimpleNamespace(api_url=url) for url in URLS])
    _show_first_steps(cluster, Path("my data"))
    [line] = [line for line in capsys.readouterr().out.splitlines() if "export" in line]
    expected = f"RAFTQ_CA={ca_file_path(tmp_path / 'my data')}"
    assert shlex.split(line) == ["export", f"RAFTQ_URL={','.join(URLS)}", expected]


def test_printed_commands_work_in_a_folder_with_a_space(capsys: pytest.CaptureFixture[str]) -> None:
    cluster: Any = SimpleNamespace(secure=object(), nodes=[SimpleNamespace(api_url=url) for url in URLS])
    _show_first_steps(cluster, Path("my data"))
    lines = capsys.readouterr().out.splitlines()
    given = [shlex.split(line) for line in lines if "--cacert" in line or "--data" in line]
    assert {line[1 + line.index("--cacert" if "--cacert" in line else "--data")] for line in given} == {
        "my data",
        "my data/secure/ca.crt",
    }
    with pytest.raises(Fatal, match="raftq up --data 'my data'"):
        require_running_cluster(Path("my data"))
