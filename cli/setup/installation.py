"""Compares a copied node folder with what is installed on a machine, and plans the steps that are missing.

Planning changes nothing, so a refused installation leaves the machine as it was. Each step is planned from the state of
the machine, and each file is replaced atomically, so a repeated installation completes an interrupted one. Data, and
settings or a unit that differ, are never overwritten.

Root runs these steps, so neither the service user nor another user of the machine may control what they change.
"""

from __future__ import annotations

import os
import shlex
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftq import text_files
from raftq.cli.setup import credentials, node_folder
from raftq.cli.setup.cluster_folder import CA_KEY, CLIENT_ENV
from raftq.cli.setup.machine import Machine, last_line
from raftq.cli.setup.node_folder import ETC, RECORD, SECRET, SETTINGS, UNIT, UNITS, USER
from raftq.node import addresses, bootstrap_record, data_folders, folder_lock, identity, secret_file
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal
from raftq.storage.fsync import sync_folder


class Step(NamedTuple):
    description: str
    run: Callable[[], None]


class Installation:
    """The plan for one node folder. Planning and the steps raise Fatal, UnusableFile and OSError."""

    def __init__(self, source: Path, machine: Machine, *, start: bool) -> None:
        self._source, self._machine, self._etc = source, machine, machine.path(ETC)
        self.steps: list[Step] = []
        #: What the installation leaves as it is, although the operator may expect a change.
        self.notes: list[str] = []
        #: Warnings to print after the steps, which add those of `raftq doctor`.
        self.warnings: list[str] = []
        self._is_first = not (self._etc / SETTINGS).exists()
        #: The settings that the node will use: the installed ones, if there are any.
        self.config, copied = self._choose_settings()
        self._data = machine.path(self.config.data)
        self._is_service_active = machine.has_systemd() and machine.service_is("active")
        self._is_running = self._is_service_active or folder_lock.is_locked(self._data)
        self._starts = start and machine.has_systemd() and not self._is_running
        self._check_address()
        self._plan_user()
        if self.config.data == copied.data:  # the service user can write any path into the installed settings
            self._plan_data()
        self._plan_files()
        if machine.has_systemd():
            self._plan_service(start)
        self._plan_cleanup()

    def outcome(self) -> str:
        """Describe the state of the node after the steps, and how to start it if it does not run."""
        node = f"{self.config.node_id} of the cluster {self.config.cluster_id}"
        if self._starts:
            return f"{node} runs at {self.config.public_url}. Its log: journalctl -u raftq"
        if self._is_running:
            return f"{node} keeps running, and loads changed certificates and secrets by itself"
        if self._machine.has_systemd():
            return f"{node} is installed. Start it with:\n  sudo systemctl enable --now raftq"
        command = self._machine.as_service_user(*self._machine.program(), "node", "--config", str(ETC / SETTINGS))
        return f"{node} is installed. This machine has no systemd, so start the node with:\n  {command}"

    def _choose_settings(self) -> tuple[Config, Config]:
        """Return the settings that the node will use, and the settings in the copied folder."""
        if not (self._source / SETTINGS).is_file():
            nodes = sorted(str(file.parent) for file in self._source.glob(f"*/{SETTINGS}"))
            advice = f"name the folder of one node, such as {nodes[0]}" if nodes else "copy a node's folder here first"
            raise Fatal(Exit.USAGE, f"there is no {self._source / SETTINGS}: {advice}")
        if self._source.resolve() == self._etc.resolve():
            raise Fatal(Exit.USAGE, f"{ETC} is where the files are installed: copy the node's folder somewhere else")
        _check_private(self._source)
        copied = node_folder.load_settings(self._source)
        config = copied if self._is_first else node_folder.load_settings(self._etc)
        if (config.cluster_id, config.node_id) != (copied.cluster_id, copied.node_id):
            advice = (
                "copy the folder of this machine's node. To reuse the machine instead, stop its node, and move "
                f"{ETC} and {config.data} aside"
            )
            if config.node_id == copied.node_id:
                advice = (
                    f"if {config.node_id} is to join {copied.cluster_id} in a failback, stop it, and move {ETC} and "
                    f"{config.data} aside. If it was recovered, run raftq setup sync FOLDER --from {config.node_id} on "
                    "your computer, and copy its folder again"
                )
            raise Fatal(
                Exit.CONFIG,
                f"this machine is {config.node_id} of the cluster {config.cluster_id} ({ETC / SETTINGS}), but "
                f"{self._source} is {copied.node_id} of {copied.cluster_id}: {advice}",
            )
        if not config.data.is_absolute():
            raise Fatal(Exit.CONFIG, f"data is {config.data} in {SETTINGS}: give the service an absolute path")
        if different := node_folder.different_settings(config, copied):
            self.notes.append(
                f"keep {ETC / SETTINGS}: {self._source / SETTINGS} differs in {', '.join(different)}. "
                "To change settings, edit the installed file and restart the node"
            )
        return config, copied

    def _check_address(self) -> None:
        """Warn about a folder that was copied to the wrong machine. Behind NAT, the folder may still be right."""
        host = node_folder.hosts(self.config)[0]
        if self._is_first and addresses.is_ip(host) and not self._machine.has_address(host):
            self.warnings.append(
                f"other nodes reach {self.config.node_id} at {host}, but this machine does not have that address. "
                "Unless the machine is behind NAT, this is the folder of another machine"
            )

    def _plan_user(self) -> None:
        machine, program = self._machine, self._machine.program()
        if machine.is_superuser() and (done := machine.run(*program, "--version", as_service=True)).returncode != 0:
            raise Fatal(
                Exit.CONFIG,
                f"the user {USER} cannot run {shlex.join(program)} ({last_line(done)}): install raftq and its Python "
                "where every user can read them, as with `umask 022; python3 -m venv /opt/raftq`",
            )
        if machine.service_user() is None:
            self.steps.append(Step(f"create the user {USER}", partial(machine.create_user, self.config.data)))

    def _plan_data(self) -> None:
        data, config = self._data, self.config
        if self._is_first and self._is_running:
            line = f"a node runs on this machine, but not with {ETC / SETTINGS}: stop it, or use another machine"
            raise Fatal(Exit.FOLDER_IN_USE, line)
        if not (data / "data.mdb").exists():
            if self._is_first and not _is_empty(data):
                line = f"{data} contains files, but no data of a node: empty it, or set another data in {SETTINGS}"
                raise Fatal(Exit.CONFIG, line)
            if not data.exists():
                self.steps.append(Step(f"create {data}", self._create_data_folder))
            elif _is_empty(data) and not self._is_owned(data):
                self.steps.append(Step(f"make {USER} the owner of {data}", self._create_data_folder))
            return
        if self._is_first:  # later, the lock of a reader could make a restarting node exit
            with data_folders.open_read_only(data) as reader:
                identity.check_owner(reader.log.named, data, config.cluster_id, config.node_id)
            self.notes.append(f"keep the data in {data}")
        if not self._is_running and not all(map(self._is_owned, [data, *data.iterdir()])):
            chown = partial(self._machine.must_run, "chown", "-R", f"{USER}:", str(data.resolve()))
            self.steps.append(Step(f"make {USER} the owner of the data in {data}", chown))

    def _plan_files(self) -> None:
        if _is_empty(self._etc):
            self.steps.append(Step(f"create {self._etc}", self._create_settings_folder))
        names, notes = credentials.select(self._source, self._etc, self.config.node_id)
        self.notes += notes
        self._plan_bootstrap_record()
        for name in [*names, *([SETTINGS] if self._is_first else [])]:
            target = self._etc / name
            write = partial(self._write_private, target, (self._source / name).read_bytes())
            self.steps.append(Step(f"{'replace' if target.exists() else 'write'} {target}", write))
        if self.steps or not self._is_running:
            self.steps.append(Step(f"check the settings and certificates as the user {USER}", self._run_doctor))

    def _plan_bootstrap_record(self) -> None:
        """Give the node a file in which to record its cluster. The copied folder may know that the cluster exists."""
        target, cluster_id = self._etc / RECORD, self.config.cluster_id
        try:
            is_missing = cluster_id in bootstrap_record.read(self._source / RECORD).keys() - bootstrap_record.read(
                target
            )
            text = text_files.read(target) if target.exists() else bootstrap_record.HEADER
        except ValueError as error:
            raise Fatal(Exit.FILE_REFUSED, f"{RECORD} in {self._source} or in {ETC} is not text: delete it") from error
        if is_missing:
            text = f"{text.rstrip()}\n{cluster_id} {bootstrap_record.NO_FOLDER}\n"
        if is_missing or not target.exists():
            self.steps.append(Step(f"write {target}", partial(self._write_private, target, text.encode())))

    def _plan_service(self, start: bool) -> None:
        machine, unit = self._machine, self._machine.path(UNITS / UNIT)
        text = node_folder.adapt_unit(text_files.read(self._source / UNIT), machine.program(), self.config.data)
        if not unit.exists():
            self.steps.append(Step(f"write {unit}", partial(self._write_unit, unit, text)))
        elif text_files.read(unit) != text:
            self.notes.append(f"keep {unit}: {self._source / UNIT} differs")
        if start and not machine.service_is("enabled"):  # `enable` also makes systemd reload its units
            self.steps.append(Step("enable the service raftq", partial(machine.must_run, "systemctl", "enable", UNIT)))
        if self._starts:
            machine.check_ports(self.config)
            self.steps.append(Step("start the service raftq", partial(machine.start_service, self.config)))

    def _plan_cleanup(self) -> None:
        """Delete the secrets from the copy, which usually lies in a home folder. The set-up folder keeps its own."""
        parent = self._source.resolve().parent
        if (parent / SECRET).exists() and any((parent / name).exists() for name in (CA_KEY, CLIENT_ENV)):
            self.notes.append(f"keep {parent}: it is the whole set-up folder. Move it off this machine")
            return
        for name in (SECRET, node_folder.key_name(self.config.node_id)):
            file = self._source / name
            if file.exists():
                self.steps.append(Step(f"delete the copy {file}", partial(self._delete_copy, file)))

    def _is_owned(self, path: Path) -> bool:
        user = self._machine.service_user()
        return path.name == "lost+found" or (user is not None and path.stat().st_uid == user[0])

    def _create_data_folder(self) -> None:
        user = self._machine.service_user()
        assert user is not None
        _create_folder(self._data, user, 0o700)

    def _create_settings_folder(self) -> None:
        """Root keeps the folder, so that the service user cannot replace a file that root writes by a link."""
        user = self._machine.service_user()
        assert user is not None
        _create_folder(self._etc, (os.geteuid(), user[1]), 0o750)

    def _write_private(self, file: Path, content: bytes) -> None:
        secret_file.replace(file, content, self._machine.service_user())
        sync_folder(file.parent)

    def _write_unit(self, file: Path, text: str) -> None:
        secret_file.replace(file, text.encode(), mode=0o644)
        sync_folder(file.parent)

    def _run_doctor(self) -> None:
        done = self._machine.run(*self._machine.program(), "doctor", "--config", str(ETC / SETTINGS), as_service=True)
        if done.returncode != 0:
            raise Fatal(Exit.CONFIG, f"the node would not start: {last_line(done)}")
        self.warnings += [line for line in done.stdout.splitlines() if line != "nothing is wrong"]

    def _delete_copy(self, file: Path) -> None:
        try:
            file.unlink()
        except OSError as error:
            self.warnings.append(f"cannot delete {file} ({error.strerror}): delete it yourself, since it is secret")


def _check_private(source: Path) -> None:
    """Raise Fatal if another user can change the copied folder. Whoever writes its unit can run commands as root."""
    folder, caller = source.resolve(), os.environ.get("SUDO_UID", "")
    is_reachable = all(path.stat().st_mode & stat.S_IXOTH for path in (folder, *folder.parents))
    advice = "copy the node's folder to your home folder, and make it private with chmod -R go= FOLDER"
    for path in (source, *filter(Path.exists, source.iterdir())):
        found = path.stat()
        if is_reachable and found.st_mode & stat.S_IWOTH:
            raise Fatal(Exit.FILE_REFUSED, f"every user of this machine can change {path}: {advice}")
        if caller.isdecimal() and int(caller) != 0 and found.st_uid not in (0, int(caller)):
            raise Fatal(Exit.FILE_REFUSED, f"{path} belongs to another user, who could have changed it: {advice}")


def _create_folder(folder: Path, owner: tuple[int, int], mode: int) -> None:
    for parent in reversed(folder.parents):
        if not parent.exists():
            parent.mkdir()
            parent.chmod(0o755)  # whatever root's umask is, the service user must pass through
    folder.mkdir(exist_ok=True)
    folder.chmod(mode)
    os.chown(folder, *owner)
    sync_folder(folder.parent)


def _is_empty(folder: Path) -> bool:
    """Return whether the folder is missing or empty. A newly formatted disk has a lost+found."""
    return not folder.exists() or all(entry.name == "lost+found" for entry in folder.iterdir())
