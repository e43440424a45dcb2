"""The commands of docs/operating/security.md start and use a secure cluster on one machine."""

import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.up import READY, Up
from tests.docs.blocks import ROOT, of

pytestmark = pytest.mark.slow

START, SEND, *_ = (block.text for block in of(ROOT / "docs/operating/security.md"))


@pytest.mark.usefixtures("lasting_leader")
def test_one_command_makes_a_secure_cluster_on_this_machine(up: Callable[..., Up], tmp_path: Path) -> None:
    running = up("--secure")
    running.wait_for(READY)
    [token] = re.findall(r"RAFTQ_TOKEN=(rq_\S+)", running.text)
    assert START == "raftq up --secure\n"
    others = SEND.replace("rq_...", token).replace("https://127.0.0.1:7702", running.node("n2").api_url)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
    environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    command = ["bash", "-euo", "pipefail", "-c", others.replace("curl ", "curl -sS --fail-with-body ")]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.endswith('"hello"')) == (0, True), done.stdout + done.stderr
