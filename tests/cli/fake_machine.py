"""A stand-in for the machine on which `raftq setup` installs a node."""

import os
import subprocess
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

from raftq.cli.setup.machine import Machine
from raftq.node.settings.config import Config


class FakeMachine(Machine):
    """A machine whose files are in a folder, and whose service user is the user of the test."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for folder in ("run/systemd/system", "etc/systemd/system"):
            (root / folder).mkdir(parents=True)
        self.etc, self.data = root / "etc/raftq", root / "var/lib/raftq"
        self.unit = root / "etc/systemd/system/raftq.service"
        self.superuser, self.has_user, self.node_exits = True, False, False
        self.states: set[str] = set()
        self.timer_states: set[str] = set()
        self.mounts: set[Path] = set()
        #: An address -> why this machine cannot connect to it.
        self.closed: dict[str, str] = {}
        self.commands: list[str] = []
        #: A word of a command -> the error with which the command fails.
        self.failures: dict[str, str] = {}

    def is_superuser(self) -> bool:
        return self.superuser

    def service_user(self) -> tuple[int, int] | None:
        return (os.getuid(), os.getgid()) if self.has_user else None

    def program(self) -> Sequence[str]:
        return ["/srv/my venv/bin/raftq"]

    def has_address(self, ip: str) -> bool:
        return ip != "10.0.0.2"

    def is_mount(self, folder: Path) -> bool:
        return folder in self.mounts

    def listening(self, config: Config, running: Config | None) -> nullcontext[None]:
        return nullcontext()

    def connection_failures(self, targets: Sequence[str]) -> dict[str, str]:
        return {target: self.closed[target] for target in targets if target in self.closed}

    def accepts_connections(self, listen_address: str) -> bool:
        return "active" in self.states

    def run(self, *command: str, as_service: bool = False) -> subprocess.CompletedProcess[str]:
        self.commands.append(" ".join(command))
        if error := next((self.failures[word] for word in command if word in self.failures), None):
            return subprocess.CompletedProcess(command, 1, "", error)
        self.has_user |= command[0] == "useradd"
        states = self.timer_states if command[-1].endswith(".timer") else self.states
        if command[1] == "enable" or (command[1] == "start" and not self.node_exits):
            states.add({"enable": "enabled", "start": "active"}[command[1]])
            if "--now" in command:
                states.add("active")
        elif command[1] == "stop":
            states.discard("active")
        elif command[1] == "disable":
            states.clear()
        is_false = command[1].startswith("is-") and command[1].removeprefix("is-") not in states
        return subprocess.CompletedProcess(command, int(is_false), "", "")
