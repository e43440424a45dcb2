"""The programs and commands of docs/integrations/celery.md: a call of the old task reaches the new handler."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.testing import Server
from tests.docs.programs import module_name, programs_of

pytestmark = pytest.mark.extended


def test_an_old_task_passes_its_calls_on(raftq_server: Server, tmp_path: Path) -> None:
    page = programs_of("docs/integrations/celery.md")
    tasks, new_worker, call, forwarder = programs_of("docs/integrations/porting.md")
    module = "".join(each.text for each in [*page, forwarder] if module_name(each.text))
    [declare] = [each.text for each in page if each.heading == "Tokens"]
    old_worker, *commands = [each.text for each in page if each.language == "sh"]
    (tmp_path / "shop.py").write_text(module.replace("127.0.0.1:7701", raftq_server.url.removeprefix("http://")))
    (tmp_path / "tasks.py").write_text(tasks.text)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environ = os.environ | {"RAFTQ_URL": raftq_server.url, "PYTHONWARNINGS": "ignore", "PATH": path}

    def run(*command: str) -> None:
        subprocess.run(command, cwd=tmp_path, env=environ, check=True)

    def start(command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(command.split(), cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True)

    run(sys.executable, "-c", declare)
    run("raftq", "queues", "create", "celery.dead")  # as the first dead letter would
    run("/bin/sh", "-ec", "".join(commands))
    run(sys.executable, "-c", "import shop; shop.resize.delay('cat.png', 100)")
    old = start(f"{old_worker} --concurrency=1 --loglevel=ERROR")
    new = start(new_worker.text)
    try:
        assert new.stdout is not None
        assert new.stdout.readline() == "resizing cat.png to 100\n"
        run(sys.executable, "-c", call.text)
        assert new.stdout.readline() == call.output
    finally:
        for worker in (old, new):
            worker.terminate()
            worker.communicate()
