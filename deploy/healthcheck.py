"""The health check of the image: requests /healthz from the node, trial or worker that the container runs.

Other commands serve no such route, and are healthy while they run. The check runs every few seconds, so it imports
little, and nothing of raftq.
"""

import os
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

_PROGRAMS = ("raftq", "raftq-entrypoint", "raftq.cli")
_COMMANDS = ("node", "trial", "worker")
_TIMEOUT_SECONDS = 4


def find_command(processes: Path) -> tuple[list[str], Mapping[str, str]]:
    """Return the arguments and the environment of the container's first node, trial or worker.

    While a node stays down, the entrypoint still has its arguments.
    """
    container = (processes / "self/ns/mnt").readlink()  # a container may see the processes of others
    for process in sorted(processes.glob("[0-9]*"), key=lambda path: int(path.name)):
        with suppress(OSError):  # the process has exited, or belongs to another user
            words = _strings(process / "cmdline")
            for position, (program, command) in enumerate(pairwise(words), 1):
                is_server = command in _COMMANDS and Path(program).name in _PROGRAMS
                if is_server and (process / "ns/mnt").readlink() == container:
                    return words[position:], dict(each.partition("=")[::2] for each in _strings(process / "environ"))
    # A script may not have started its node yet.
    return ["node"] if {"RAFTQ_NODE_ID", "RAFTQ_CONFIG"} & set(os.environ) else [], os.environ


def _strings(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).split("\0")


def find_endpoint(arguments: list[str], environ: Mapping[str, str]) -> tuple[str, int, bool] | None:
    """Return the host and port of the command's /healthz, and whether it uses TLS. Return None if it has none."""
    flags = dict(pairwise(part for word in arguments for part in (word.split("=", 1) if word[:2] == "--" else [word])))
    match arguments[:1]:
        case ["node"]:
            host, _, port = (_setting("api_listen", flags, environ) or "127.0.0.1:7701").rpartition(":")
            return host.strip("[]"), int(port), bool(_setting("api_tls_cert", flags, environ))
        case ["trial"]:
            return flags.get("--host", "127.0.0.1"), int(flags.get("--port", 7701)), False
        case ["worker"] if int(flags.get("--health-port", 0)):
            return flags.get("--health-host", "127.0.0.1"), int(flags["--health-port"]), False
    return None


def _setting(name: str, flags: Mapping[str, str], environ: Mapping[str, str]) -> str:
    """Return a setting of the node from its flags, its environment or its file, in that order."""
    value = flags.get(f"--{name.replace('_', '-')}") or environ.get(f"RAFTQ_{name.upper()}", "").strip("'\" \r")
    if not value and name != "config" and (file := _setting("config", flags, environ)):
        import tomllib

        import webencodings

        text, _ = webencodings.decode(Path(file).read_bytes(), "utf-8", errors="strict")
        text = text.replace("\r", "\n").replace("\xa0", " ")  # the node accepts any line ends, and no-break spaces
        return str(tomllib.loads(text).get(name, ""))
    return value


def status_line(host: str, port: int, uses_tls: bool) -> bytes:
    """Raises OSError."""
    # A worker on :: serves only IPv6, and a container may have only IPv4.
    connection = socket.create_connection(("localhost" if host == "::" else host, port), _TIMEOUT_SECONDS)
    if uses_tls:
        import ssl

        # The request stays in the container and has no token, and the certificate need not name a local address.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = context.wrap_socket(connection)
    with connection, connection.makefile("rb") as response:
        connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        return response.readline().strip()


def main() -> str | None:
    """Return why the container is unhealthy, or None."""
    try:
        if (endpoint := find_endpoint(*find_command(Path("/proc")))) is None:
            return None
        line = status_line(*endpoint)
    except (OSError, ValueError) as error:
        return f"cannot request /healthz: {error}"
    return None if line.split()[1:2] == [b"200"] else f"/healthz responds with {line!r}"


if __name__ == "__main__":
    sys.exit(main())
