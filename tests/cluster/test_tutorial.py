"""Follows tutorial.md in an empty folder: writes its files, runs its commands, and compares their output."""

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftq import Client
from raftq.common.free_ports import free_port
from raftq.node.local.polling import wait_until
from tests.cluster.up import READY, Running, Up, prepare_dev_cluster
from tests.docs.blocks import NOT_RUN, ROOT, Block, of

BLOCKS = of(ROOT / "docs/getting-started/tutorial.md")
[TOKENS] = [block for block in BLOCKS if block.text.startswith("raftq tokens create")]
BIN = Path(sys.executable).parent


class Terminals:
    """The reader's terminals. The web application and the worker each use the token that the tutorial gives them."""

    def __init__(self, environ: dict[str, str]) -> None:
        self.environ = environ | {"PATH": f"{BIN}:{os.environ['PATH']}"}
        self.port = free_port()
        self.tokens: dict[str, str] = {}
        self.running: dict[str, Running] = {}
        self.job_id = ""

    def run(self, commands: str) -> str:
        commands = commands.replace("8000", str(self.port)).replace("curl ", "curl -sS --fail ")
        ended = subprocess.run(
            ["bash", "-euc", commands], env=os.environ | self.environ, capture_output=True, text=True, check=False
        )
        assert ended.returncode == 0, commands + ended.stdout + ended.stderr
        return ended.stdout

    def start(self, command: str, token: str) -> None:
        """Start a command that runs until Ctrl-C."""
        program, *arguments = shlex.split(command.replace("8000", str(self.port)))
        environ = self.environ | {"RAFTQ_TOKEN": token}
        self.running[program] = Running(*arguments, environ=environ, raftq=[BIN / program])

    def follow(self, block: Block, expected: str, client: Client) -> None:
        text = block.text
        if block.language == "output":
            wait_until(lambda: self.has_printed(text), 90, text)
        elif block.language == "python":
            with Path(re.split(r"[ ,\n]", text)[1]).open("a") as file:
                file.write(text)
            if "@worker.schedule" in text:
                wait_until(client.schedules, 90, "the schedule")
        elif text.startswith("uvicorn"):
            self.start(text, self.tokens.get("shop-web", ""))
            wait_until(self.is_listening, 90, "the web application")
        elif text.startswith("raftq dev"):
            command = text.replace("raftq dev", "raftq worker --reload") if self.tokens else text
            command += " --log-level debug"  # the default for jobs in a terminal, which this pipe is not
            self.start(command, self.tokens.get("shop-worker", ""))
            self.running["raftq"].wait_for("working on")
        elif "curl " in text:
            self.job_id = json.loads(self.run(text))["job"]
        elif text.startswith(("cat ", "tail ")):  # the reader takes longer to type than the worker takes for its job
            sent = Path("sent.txt")
            wait_until(lambda: sent.exists() and expected in sent.read_text(), 90, expected)
            assert self.run(text) == expected
        else:
            if text.startswith("raftq messages show"):
                text = text.replace(" ID", f" {self.job_id}")
                wait_until(lambda: client.stats()["totals"]["dead_lettered"], 90, "the dead letter")
            # `raftq why` exits with 36 if it finds something, as it may on a slow machine with a full disk.
            assert expected.strip() in self.run(text.replace("raftq why", "raftq why || test $? = 36"))

    def has_printed(self, lines: str) -> bool:
        """Return whether the worker's terminal has these lines, in this order. Ids, addresses and times may differ."""
        pattern = ".*".join(re.escape(line) for line in lines.splitlines() if line != "...")
        for varying in ("1-0-1", "1-0-3", "1-0-4", "0.001"):
            pattern = pattern.replace(re.escape(varying), "[-.0-9]+")
        pattern = pattern.replace(re.escape("http://127.0.0.1:7701"), "").replace(re.escape("1-0-2"), self.job_id)
        return re.search(pattern, self.running["raftq"].text, re.DOTALL) is not None

    def is_listening(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self.port)) == 0


def with_tokens(cluster: Up) -> Terminals:
    """Use TLS and tokens, as in the tutorial's last section."""
    cluster.wait_for(READY)
    [token] = set(re.findall(r"RAFTQ_TOKEN=(\S+)", cluster.text))
    urls = ",".join(node.api_url for node in cluster.nodes())
    opened = Terminals({"RAFTQ_URL": urls, "RAFTQ_CA": str(cluster.data / "secure" / "ca.crt"), "RAFTQ_TOKEN": token})

    names = re.findall(r"create (\S+)", TOKENS.text)
    secrets = re.findall(r"rq_\S+", opened.run(TOKENS.text))
    opened.tokens = dict(zip(names, secrets, strict=True))
    return opened


@pytest.fixture(params=["development", "tokens"])
def terminals(
    request: pytest.FixtureRequest, up: Callable[..., Up], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Terminals]:
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    if request.param == "tokens":
        opened = with_tokens(up("--secure"))
    else:
        opened = Terminals({"RAFTQ_URL": prepare_dev_cluster(Path("data"))})

    yield opened
    for program in opened.running.values():
        program.process.terminate()
        program.end()
        print(program.text)


@pytest.mark.extended
@pytest.mark.usefixtures("lasting_leader")
def test_the_tutorial_works_as_printed(terminals: Terminals) -> None:
    environ = terminals.environ
    with Client(environ["RAFTQ_URL"], token=environ.get("RAFTQ_TOKEN"), ca_file=environ.get("RAFTQ_CA")) as client:
        for block, following in zip(BLOCKS, [*BLOCKS[1:], None], strict=True):
            if block.language == "text" or block.name in NOT_RUN or block is TOKENS:
                continue
            has_output = following is not None and following.language == "text"
            terminals.follow(block, following.text if has_output else "", client)
        assert client.stats("shop.tasks")["totals"]["acked"] == 3  # two receipts and the report
        assert "WARN" not in terminals.running["raftq"].text.split("tasks.py has changed")[1]


def test_the_unit_of_the_tutorial_is_the_one_that_raftq_ships() -> None:
    [unit] = [block.text for block in BLOCKS if block.language == "ini"]
    shipped = (ROOT / "deploy" / "workers" / "worker.service").read_text(encoding="utf-8")
    assert unit.strip() == re.sub(r"^#.*\n", "", shipped, flags=re.MULTILINE).strip()
