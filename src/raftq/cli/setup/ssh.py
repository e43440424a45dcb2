"""Runs `raftq setup agent` as root on the machine of a node, with the operator's own ssh.

The request goes to the agent's standard input, so no secret is on a command line or in a home folder.
"""

import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import IO, cast

import msgspec

from raftq.cli.setup.agent import Request, Response
from raftq.cli.setup.machine import last_line
from raftq.common.terminals import escape_lines
from raftq.node.exit_codes import Exit, Fatal

#: `sh -c` makes the command independent of the login shell. `sudo -n` fails instead of reading a password.
_AGENT = """sh -c 'if [ "$(id -u)" = 0 ]; then exec "$@"; fi; exec sudo -n "$@"' sh raftq setup agent"""
#: ssh uses the first value of an option, so --ssh overrides these options, and they override ~/.ssh/config.
#: ssh refuses a command next to a RemoteCommand, and two logins at once cannot forward the same port.
_OPTIONS = (
    "-T",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=15",
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
)
#: A ProxyCommand or a ControlMaster may keep stderr open after ssh has exited.
_RELAY_SECONDS = 10.0
_SSH_FAILED = 255


def call(ssh: Sequence[str], host: str, request: Request) -> Response:
    """Return the agent's response, which may describe an error. Raises Fatal if there is none."""
    with session(ssh, host, request) as response:
        return response


@contextmanager
def session(ssh: Sequence[str], host: str, request: Request) -> Iterator[Response]:
    """Like `call`. An agent that is asked to listen does so until the `with` block ends, which closes its input."""
    try:
        process = subprocess.Popen(  # noqa: S603 - the operator's own command
            [*ssh, *_OPTIONS, "--", host, _AGENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
    except OSError as error:
        raise Fatal(Exit.USAGE, f"cannot run {ssh[0]} ({error.strerror}): install it, or name it in --ssh") from error
    stdin, stdout, stderr = cast("tuple[IO[bytes], ...]", (process.stdin, process.stdout, process.stderr))
    errors: list[str] = []
    relay = threading.Thread(target=_relay, args=(stderr, errors), daemon=True)
    relay.start()
    try:
        with suppress(BrokenPipeError):
            stdin.write(msgspec.json.encode(request) + b"\n")
            stdin.flush()
            if not request.listen:
                stdin.close()
        if (response := _read_response(stdout)) is not None:
            yield response
            return
    finally:
        with suppress(BrokenPipeError):
            stdin.close()
        with stdout:
            stdout.read()
        process.wait()
    relay.join(_RELAY_SECONDS)
    raise _failure(shlex.join([*ssh, host]), subprocess.CompletedProcess(ssh, process.returncode, "", "".join(errors)))


def _read_response(stdout: IO[bytes]) -> Response | None:
    for line in stdout:  # the login shell may print lines before and after the response
        if b'"lines":' in line:
            with suppress(msgspec.DecodeError):
                return msgspec.json.decode(line, type=Response)
    return None


def _relay(stderr: IO[bytes], errors: list[str]) -> None:
    """Show ssh's messages at once: it may wait until the operator touches a key, or opens a URL."""
    with stderr:
        while chunk := os.read(stderr.fileno(), 65536):
            errors.append(chunk.decode(errors="replace").replace("\r", ""))
            sys.stderr.write(escape_lines(errors[-1]))
            sys.stderr.flush()


def _failure(login: str, done: subprocess.CompletedProcess[str]) -> Fatal:
    reason = last_line(done)
    if done.returncode == _SSH_FAILED:
        return Fatal(Exit.UNAVAILABLE, f"{login} failed ({reason}): make that command work, or use --ssh")
    if "No such command" in done.stderr or "no command" in done.stderr:
        advice = "upgrade raftq on that machine"
    elif "raftq: not found" in done.stderr or "raftq: command not found" in done.stderr:
        advice = 'follow "Install the package" in docs/operating/machines.md on that machine'
    elif "sudo" in done.stderr:
        advice = (
            'log in as root, allow sudo without a password, or follow "Install by hand" in docs/operating/machines.md'
        )
    else:
        advice = f"check that this works: {login} sudo raftq --version"
    return Fatal(Exit.CONFIG, f"cannot run raftq as root ({reason}): {advice}")
