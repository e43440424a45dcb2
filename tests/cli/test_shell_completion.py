"""Shell completion, through the variables that the scripts of `raftq completion` set, and in bash."""

import asyncio
import shlex
import shutil
import sys

import pytest

from raftq.cli.common import name_arguments
from raftq.cli.common.name_arguments import NAMES_MAX
from raftq.queues.commands import DefineQueue, QueueSettings
from tests.cli.conftest import Raftq

#: The command `raftq`, whose completions wait longer for a node than a shell would.
PROGRAM = """
from raftq.cli import main
from raftq.cli.common import name_arguments
name_arguments._TIMEOUT_SECONDS = 60
main.main()
"""


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_arguments, "_TIMEOUT_SECONDS", 60)


async def offered(raftq: Raftq, line: str) -> list[str]:
    """Return the completions of the last word."""
    words = line.split(" ")
    asked = {"_RAFTQ_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(len(words) - 1)}
    before, raftq.environment = raftq.environment, raftq.environment | asked
    ended = await raftq()
    raftq.environment = before
    assert (ended.code, ended.error) == (0, "")
    return [answer.partition(",")[2] for answer in ended.out.split()]


@pytest.mark.sweep
@pytest.mark.usefixtures("patience")
async def test_names_come_from_the_cluster(raftq: Raftq) -> None:
    for queue in ("orders.a", "orders.b", "jobs"):
        await raftq("enqueue", queue, "x")
    await raftq("enqueue", "of-billing", "x", "--namespace", "billing")
    await raftq("topics", "create", "news")
    await raftq("schedules", "set", "nightly", "x", "--every", "60", "--queue", "jobs")
    assert await offered(raftq, "raftq lease ord") == ["orders.a", "orders.b"]
    assert await offered(raftq, "raftq queues redrive jobs --to j") == ["jobs"]
    assert await offered(raftq, "raftq lease --namespace billing ") == ["of-billing"]
    assert await offered(raftq, "raftq topics subscribe n") == ["news"]
    assert await offered(raftq, "raftq schedules show ") == ["nightly"]


@pytest.mark.usefixtures("patience")
async def test_many_names_are_cut(raftq: Raftq) -> None:
    for number in range(NAMES_MAX + 1):
        raftq.node.replica.apply(DefineQueue(f"default/many-{number}", QueueSettings()))
    assert len(await offered(raftq, "raftq lease many")) == NAMES_MAX


@pytest.mark.parametrize(
    "environment",
    [{"RAFTQ_URL": "http://127.0.0.1:1"}, {"RAFTQ_URL": "nowhere"}, {"RAFTQ_TOKEN": "none"}],
    ids=["nobody answers", "no URL", "no token"],
)
async def test_errors_complete_nothing(raftq: Raftq, environment: dict[str, str]) -> None:
    raftq.environment |= environment
    assert await offered(raftq, "raftq lease ") == []


@pytest.mark.sweep
async def test_a_press_of_tab_does_not_wait_for_the_client(raftq: Raftq) -> None:
    raftq.environment["PYTHONPROFILEIMPORTTIME"] = "1"
    asked = {"_RAFTQ_COMPLETE": "bash_complete", "COMP_WORDS": "raftq messages lease x", "COMP_CWORD": "3"}
    raftq.environment |= asked
    ended = await raftq.process()
    assert "raftq.cli.messages.message_options" in ended.error  # the module of the command is imported
    assert "aiohttp" not in ended.error


@pytest.mark.sweep
async def test_bash_completes(raftq: Raftq) -> None:
    await raftq("enqueue", "orders", "x")
    script = (await raftq("completion", "bash")).out
    program = shlex.join([sys.executable, "-P", "-c", PROGRAM])
    asks = 'COMP_WORDS=(raftq lease or); COMP_CWORD=2; _raftq_completion raftq; echo "${COMPREPLY[@]}"'
    # `env` needs a program, not a shell function.
    (raftq.folder / "raftq").write_text(f'#!/bin/sh\nexec {program} "$@"\n')
    (raftq.folder / "raftq").chmod(0o755)
    environment = raftq.environment | {"PATH": f"{raftq.folder}:{raftq.environment['PATH']}"}
    process = await asyncio.create_subprocess_exec(
        "bash", "--norc", "-c", f"{script}\n{asks}", stdout=asyncio.subprocess.PIPE, env=environment
    )
    assert (await process.communicate())[0] == b"orders\n"


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
async def test_each_shell_accepts_its_script(raftq: Raftq, shell: str) -> None:
    ended = await raftq("completion", shell)
    assert (ended.code, f"_RAFTQ_COMPLETE={shell}_complete" in ended.out) == (0, True)
    if shutil.which(shell):
        process = await asyncio.create_subprocess_exec(shell, "-n", stdin=asyncio.subprocess.PIPE)
        await process.communicate(ended.out.encode())
        assert process.returncode == 0
