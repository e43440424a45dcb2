"""The operating system of a node: its service user, its folders and systemd. Tests replace this class."""

import os
import pwd
import shlex
import shutil
import socket
import subprocess
import sysconfig
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from raftq.cli.setup import ports
from raftq.cli.setup.node_folder import PROGRAM, UNIT, USER
from raftq.common.node_process import RAFTQ
from raftq.node import folder_lock
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses
from raftq.node.settings.config import Config

START_SECONDS = 60.0

_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#: User id and group id of `nobody`, who stands in for the service user until that exists.
_NOBODY = (65534, 65534)


class Machine:
    #: The folder that absolute paths refer to.
    root = Path("/")

    def path(self, absolute: Path) -> Path:
        return self.root / absolute.relative_to("/")

    def is_superuser(self) -> bool:
        return os.geteuid() == 0

    def has_systemd(self) -> bool:
        return self.path(Path("/run/systemd/system")).is_dir()  # the same check as in sd_booted(3)

    def service_user(self) -> tuple[int, int] | None:
        """Return the user id and group id of the service user, or None if the user does not exist."""
        try:
            entry = pwd.getpwnam(USER)
        except KeyError:
            return None
        return entry.pw_uid, entry.pw_gid

    def program(self) -> Sequence[str]:
        """Return the command that runs this installation of raftq.

        An upgrade points the link /opt/raftq at a new environment, so a unit must name the link, and not its target.
        """
        script = Path(sysconfig.get_path("scripts"), "raftq")
        if not script.exists():
            return RAFTQ
        is_linked = self.path(Path(PROGRAM)).resolve() == script.resolve()
        return [PROGRAM if is_linked else str(script)]

    def run(self, *command: str, as_service: bool = False) -> subprocess.CompletedProcess[str]:
        """Run a command without the caller's environment. A program that cannot be started has exit code 127."""
        user = group = None
        if as_service:
            user, group = self.service_user() or _NOBODY
        groups = None if group is None else os.getgrouplist(USER, group)
        try:
            return subprocess.run(  # noqa: S603 - system programs, and raftq itself
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
                cwd="/",
                env={"PATH": _PATH},
                user=user,
                group=group,
                extra_groups=groups,
            )
        except OSError as error:
            return subprocess.CompletedProcess(command, 127, "", f"{command[0]}: {error.strerror}")

    def must_run(self, *command: str, advice: str = "fix that") -> None:
        """Run a command as root. Raises Fatal if it fails."""
        if (done := self.run(*command)).returncode != 0:
            raise Fatal(Exit.CONFIG, f"{shlex.join(command)} failed ({last_line(done)}): {advice}, and install again")

    def create_user(self, home: Path) -> None:
        shell = shutil.which("nologin", path=_PATH) or "/bin/false"
        options = ("--system", "--user-group", "--no-create-home", "--home-dir", str(home), "--shell", shell)
        self.must_run("useradd", *options, USER, advice=f"create the user {USER} yourself")

    def as_service_user(self, *command: str) -> str:
        """Return a command line with which an operator runs `command` as the service user."""
        prefix = ("sudo", "-u", USER) if shutil.which("sudo", path=_PATH) else ("runuser", "-u", USER, "--")
        return shlex.join([*prefix, *command])

    def service_is(self, state: str, unit: str = UNIT) -> bool:
        """Return whether the service is "active" or "enabled"."""
        return self.run("systemctl", f"is-{state}", "--quiet", unit).returncode == 0

    def has_outdated_unit(self, unit: str) -> bool:
        """Return whether the file of a unit has changed since systemd loaded it."""
        return "=yes" in self.run("systemctl", "show", "--property=NeedDaemonReload", unit).stdout

    def runs_node(self, config: Config) -> bool:
        return (self.has_systemd() and self.service_is("active")) or folder_lock.is_locked(self.path(config.data))

    def is_mount(self, folder: Path) -> bool:
        """Return whether a disk or another folder is mounted at `folder`."""
        return folder.is_mount() or self.run("findmnt", "--mountpoint", str(folder)).returncode == 0

    def has_address(self, ip: str) -> bool:
        """Return whether one of the machine's interfaces has this IP address."""
        with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as probe:
            probe.bind((ip, 0))
            return True
        return False

    def listening(self, config: Config, running: Config | None) -> AbstractContextManager[None]:
        return ports.listening(config, running)

    def connection_failures(self, targets: Sequence[str]) -> dict[str, str]:
        return ports.connection_failures(targets)

    def check_ports(self, config: Config, running: Config | None = None) -> None:
        """Raise Fatal if the node could not listen on its addresses after the `running` node has stopped."""
        with self.listening(config, running):
            pass

    def start_service(self, config: Config) -> None:
        """Start the service, and wait until the node listens. It needs no other node for that. Raises Fatal."""
        self.must_run("systemctl", "start", UNIT)
        deadline = time.monotonic() + START_SECONDS
        while not self.accepts_connections(config.api_listen):
            if not self.service_is("active"):
                raise Fatal(Exit.NOT_READY, f"{config.node_id} exited at its start: sudo journalctl -u raftq says why")
            if time.monotonic() > deadline:
                line = f"{config.node_id} does not listen after {START_SECONDS:g} s: see sudo journalctl -u raftq"
                raise Fatal(Exit.NOT_READY, line)
            time.sleep(0.2)

    def accepts_connections(self, listen_address: str) -> bool:
        host, port = addresses.split(listen_address)
        if addresses.is_wildcard(listen_address):
            host = "127.0.0.1"  # on Linux, an API socket on [::] accepts IPv4 too
        with suppress(OSError), socket.create_connection((host, port), timeout=1):
            return True
        return False


def last_line(done: subprocess.CompletedProcess[str]) -> str:
    """Return the last line of a command's error output."""
    return done.stderr.strip().rpartition("\n")[2].removeprefix("raftq: ") or f"exit code {done.returncode}"
