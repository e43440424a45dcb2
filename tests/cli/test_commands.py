"""Names and help of the commands, and errors of the command line."""

import subprocess
import sys

import pytest
from click.testing import CliRunner

from raftq.cli.commands import COMMANDS, raftq
from raftq.cli.main import run
from raftq.common import defects
from raftq.node.exit_codes import Exit, Fatal


def test_help_names_every_command_on_one_screen() -> None:
    said = CliRunner().invoke(raftq, ["--help"], terminal_width=80).output
    assert set(COMMANDS) <= set(said.replace(",", " ").split())
    assert len(said.splitlines()) <= 36


def test_the_full_help_describes_every_command_and_exit_code() -> None:
    said = CliRunner().invoke(raftq, ["--help-all"]).output
    for name in COMMANDS:
        assert f"\n  {name} " in said
    for code in Exit:
        assert f"\n  {code:d} " in said


@pytest.mark.sweep
@pytest.mark.parametrize("name", COMMANDS)
def test_the_table_has_the_module_and_the_summary_of_each_command(name: str) -> None:
    result = CliRunner().invoke(raftq, [name, "--help"])
    assert result.exit_code == 0, result.output
    assert COMMANDS[name].summary in " ".join(result.output.split())


@pytest.mark.sweep
def test_help_imports_no_command_and_no_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(defects.VARIABLE)
    code = """
import sys
from raftq.cli.main import run
run(["--help"])
print(*sorted(name for name in sys.modules if name.startswith(("raftq.", "aiohttp", "lmdb", "msgspec", "structlog"))))
"""
    said = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True, check=True)
    ours = "raftq.cli raftq.cli.commands raftq.cli.main raftq.common raftq.common.terminals"
    ours += " raftq.node raftq.node.exit_codes"
    assert said.stdout.splitlines()[-1] == ours


@pytest.mark.parametrize(
    "arguments", [["nope"], ["--nope"], ["kill"], ["up", "--nodes=0"], ["up", "--tour", "--nodes=1"]]
)
def test_a_wrong_command_line_is_one_line(arguments: list[str]) -> None:
    with pytest.raises(Fatal) as caught:
        run(arguments)
    assert caught.value.code is Exit.USAGE
    assert "\n" not in str(caught.value)


@pytest.mark.sweep
def test_a_closed_pipe_prints_no_traceback() -> None:
    script = f'"{sys.executable}" -P -m raftq.cli --help | true; exit ${{PIPESTATUS[0]}}'
    ended = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False)
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize("arguments", [[], ["queues"], ["tls"]])
def test_a_group_without_a_command_shows_its_help(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(arguments) == Exit.USAGE
    assert "\n  -h, --help" in capsys.readouterr().err
