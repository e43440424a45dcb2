"""The programs of docs/celery.md, as one module: a call of the old task reaches the new handler."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.testing import Server
from tests.docs import blocks

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


def test_an_old_task_passes_its_calls_on(raftq_server: Server, tmp_path: Path) -> None:
    found = blocks.of(blocks.ROOT / "docs" / "celery.md")
    page = "".join(block.text for block in found if block.language == "python")
    (tmp_path / "shop.py").write_text(page.replace("127.0.0.1:7701", raftq_server.url.removeprefix("http://")))
    environ = os.environ | {"RAFTQ_URL": raftq_server.url, "PYTHONWARNINGS": "ignore"}

    def start(*command: str) -> subprocess.Popen[str]:
        program = [sys.executable, "-m", *command]
        return subprocess.Popen(program, cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True)

    subprocess.run(
        [sys.executable, "-c", "import shop; shop.resize.delay('cat.png', 100)"], cwd=tmp_path, env=environ, check=True
    )
    old = start("celery", "--app", "shop", "worker", "--concurrency=1", "--loglevel=ERROR")
    new = start("raftq.cli", "worker", "shop:worker")
    try:
        assert new.stdout is not None
        assert new.stdout.readline() == "shrinking cat.png to 100\n"
    finally:
        for worker in (old, new):
            worker.terminate()
            worker.communicate()
