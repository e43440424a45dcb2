"""The `raftq` commands of the CI job in docs/writing-jobs/deploy.md run as they are printed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftq import Client
from raftq.testing import Server
from tests.docs.blocks import ROOT, of

pytestmark = pytest.mark.slow

FILES = {
    "queues.toml": """
name = "shop"
[queues."shop.mails"]
dead_letter_queue = "shop.dead"
rate_limit = 10
""",
    "staging.toml": '[queues."shop.mails"]\nrate_limit = 1\n',
    "production.toml": '[queues."shop.mails"]\nrate_limit = 100\n',
    "tasks.py": """
from dataclasses import dataclass
from raftq import Worker

worker = Worker()

@dataclass
class Mail:
    to: str
    language: str

@worker.handler("shop.mails", retries=3)
def send(mail: Mail) -> None: ...
""",
    "deploy.sh": '#!/bin/sh\necho "$1" >> deployed\n',
}


def test_the_job_deploys_to_staging_and_stops_at_an_old_message_in_production(
    raftq_server: Server, tmp_path: Path
) -> None:
    [block] = [block for block in of(ROOT / "docs/writing-jobs/deploy.md") if block.language == "yaml"]
    job = yaml.safe_load(block.text)["jobs"]["deploy"]
    script = "\n".join(step["run"] for step in job["steps"] if "run" in step and not step["run"].startswith("pip "))
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "deploy.sh").chmod(0o700)
    bodies = {"staging": {"to": "ada", "language": "en"}, "production": {"to": "ada"}}
    results = {}
    for target in job["strategy"]["matrix"]["environment"]:
        raftq_server.clear()
        values = {"matrix.environment": target, "vars.RAFTQ_URL": raftq_server.url, "secrets.RAFTQ_TOKEN": ""}
        variables = {name: values[expression.strip("${} ")] for name, expression in job["env"].items()}
        variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        with Client(raftq_server.url) as client:
            client.queue("shop.mails").enqueue(bodies[target])
            ended = subprocess.run(
                ["/bin/sh", "-ec", script], cwd=tmp_path, env=os.environ | variables, capture_output=True, check=False
            )
            results[target] = ended.returncode, client.queue_settings("shop.mails")["rate_limit"]
    assert results == {"staging": (0, 1), "production": (40, None)}, ended.stderr
    assert b"missing field `language`" in ended.stdout
    assert (tmp_path / "deployed").read_text() == "staging\n"
