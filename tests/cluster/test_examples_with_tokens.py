"""The examples take their address and their token from the environment."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftq import Client
from raftq.client.errors import Unauthorized
from raftq.testing import Server

ROOT = Path(__file__).parents[2]


def test_no_example_passes_a_url_which_would_make_its_client_ignore_the_token() -> None:
    programs = [file for file in (ROOT / "examples").rglob("*.py") if not file.name.startswith("test_")]
    assert [file.name for file in programs if re.search(r"Client\((?!\)|patience=)", file.read_text())] == []


@pytest.mark.extended
def test_a_consumer_works_with_a_node_that_needs_a_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "first-token.json"
    token = subprocess.check_output([sys.executable, "-m", "raftq.cli", "tokens", "first", file], text=True).strip()
    monkeypatch.setenv("RAFTQ_TOKEN", token)
    with Server("--tokens", f"--first-token-file={file}") as server:
        with Client(server.url, token=token) as client:
            client.queue("succeed").enqueue("hello")
        with Client(server.url) as client, pytest.raises(Unauthorized, match=r"needs token=.* ignores RAFTQ_TOKEN"):
            client.queue("succeed").enqueue("hello")
        command = [sys.executable, "-m", "examples.consume", "succeed", "--until-empty"]
        printed = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"RAFTQ_URL": server.url}, text=True)
    assert printed.endswith(" acked\n")
