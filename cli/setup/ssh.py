"""Runs `raftq setup agent` as root on the machine of a node, with the operator's own ssh.

The request goes to the agent's standard input, so no secret is on a command line or in a home folder.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from raftq.cli.setup.agent import Request, Response
from raftq.cli.setup.machine import last_line
from raftq.node.exit_codes import Exit, Fatal

#: `sh -c` makes the command independent of the login shell. `sudo -n` fails instead of reading a password.
_AGENT = """sh -c 'if [ "$(id -u)" = 0 ]; then exec "$@"; fi; exec sudo -n "$@"' sh raftq setup agent"""
#: ssh uses the first value of an option, so the operator's own options win.
_OPTIONS = ("-T", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=15")
_SSH_FAILED = 255


def call(ssh: Sequence[str], host: str, request: Request) -> Response:
    """Return the agent's response, which may describe an error. Raises Fatal if there is none."""
    try:
        done = subprocess.run(  # noqa: S603 - the operator's own command
            [*ssh, *_OPTIONS, "--", host, _AGENT],
            input=msgspec.json.encode(request).decode(),
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
    except OSError as error:
        raise Fatal(Exit.USAGE, f"cannot run {ssh[0]} ({error.strerror}): install it, or name it in --ssh") from error
    for line in reversed(done.stdout.split("\n")):  # the login shell may print lines before and after the response
        if '"lines":' in line:
            with suppress(msgspec.DecodeError):
                return msgspec.json.decode(line, type=Response)
    raise _failure(shlex.join([*ssh, host]), done)


def _failure(login: str, done: subprocess.CompletedProcess[str]) -> Fatal:
    reason = last_line(done)
    if done.returncode == _SSH_FAILED:
        return Fatal(Exit.UNAVAILABLE, f"{login} failed ({reason}): make that command work, or use --ssh")
    if "No such command" in done.stderr or "no command" in done.stderr:
        advice = "upgrade raftq on that machine"
    elif "raftq: not found" in done.stderr or "raftq: command not found" in done.stderr:
        advice = 'follow "Install the package" in docs/machines.md on that machine'
    elif "sudo" in done.stderr:
        advice = 'log in as root, allow sudo without a password, or follow "Install by hand" in docs/machines.md'
    else:
        advice = f"check that this works: {login} sudo raftq --version"
    return Fatal(Exit.CONFIG, f"cannot run raftq as root ({reason}): {advice}")
