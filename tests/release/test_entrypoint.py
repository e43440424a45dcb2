"""deploy/entrypoint.sh, with a script instead of `raftq`."""

import fcntl
import os
import pty
import signal
import subprocess
import termios
from pathlib import Path

import pytest

from raftq.node.exit_codes import Exit, needs_operator
from tests.release.lock import ROOT

#: Exit codes of `raftq node`.
CODES = [code for code in Exit if code < Exit.UNAVAILABLE]


def started(
    folder: Path, script: str, terminal: int | None = None, command: str = "node", **variables: str
) -> subprocess.Popen[str]:
    program = folder / "raftq"
    program.write_text(f"#!/bin/bash\n{script}\n")
    program.chmod(0o755)
    return subprocess.Popen(
        [ROOT / "deploy" / "entrypoint.sh", command],
        env={**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", **variables},
        stdin=subprocess.PIPE if terminal is None else terminal,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=terminal is not None,
        preexec_fn=None if terminal is None else _take_terminal,
    )


def _take_terminal() -> None:
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a script in the background, which may run the tests, ignores it


@pytest.mark.sweep
@pytest.mark.parametrize("code", CODES)
def test_a_container_stays_down_when_only_a_person_can_fix_the_fault(tmp_path: Path, code: Exit) -> None:
    with started(tmp_path, f"exit {int(code)}", STAY_DOWN="true") as entrypoint:
        assert entrypoint.stderr is not None
        line = entrypoint.stderr.readline()
        assert (f"stays down with exit code {int(code)}" in line) == needs_operator(code)
        entrypoint.terminate()
    assert entrypoint.returncode == code


def test_without_the_switch_the_container_ends_with_the_node(tmp_path: Path) -> None:
    with started(tmp_path, "exit 21") as entrypoint:
        assert entrypoint.communicate() == ("", "")
    assert entrypoint.returncode == 21


def test_a_container_of_another_command_ends_with_it(tmp_path: Path) -> None:
    with started(tmp_path, "exit 2", command="cluster", STAY_DOWN="true") as entrypoint:
        assert entrypoint.communicate() == ("", "")
    assert entrypoint.returncode == 2


def test_a_signal_reaches_the_node_and_its_exit_code_comes_back(tmp_path: Path) -> None:
    waits = "trap 'heard=1' TERM; echo started; while [[ -z $heard ]]; do sleep 0.01; done; read -r; exit 7"
    with started(tmp_path, waits, STAY_DOWN="true") as entrypoint:
        assert entrypoint.stdout is not None
        assert entrypoint.stdout.readline() == "started\n"
        entrypoint.send_signal(signal.SIGTERM)
        entrypoint.communicate("end\n")
    assert entrypoint.returncode == 7


@pytest.mark.sweep
def test_ctrl_c_on_a_terminal_waits_for_the_end_of_the_node(tmp_path: Path) -> None:
    """The trace of the entrypoint shows when it waits, and waits again."""
    keys, terminal = pty.openpty()
    with started(tmp_path, "echo started; read -r; exit 7", terminal, SHELLOPTS="xtrace") as entrypoint:
        assert entrypoint.stdout is not None
        assert entrypoint.stderr is not None
        assert entrypoint.stdout.readline() == "started\n"
        for key in (b"\x03", b"\n"):
            traced = next(line for line in entrypoint.stderr if line.startswith(("+ wait", "+ exit")))
            assert "wait" in traced
            os.write(keys, key)
        entrypoint.wait()
    os.close(keys)
    os.close(terminal)
    assert entrypoint.returncode == 7


def test_a_trial_listens_for_other_containers_unless_told_otherwise(tmp_path: Path) -> None:
    with started(tmp_path, 'echo "$@"', command="trial") as entrypoint:
        assert entrypoint.communicate() == ("trial --host ::\n", "")


def test_a_command_reads_the_standard_input_of_the_container(tmp_path: Path) -> None:
    with started(tmp_path, "cat") as entrypoint:
        assert entrypoint.communicate("a message\n") == ("a message\n", "")
