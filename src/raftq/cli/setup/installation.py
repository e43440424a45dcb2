"""Compares a copied node folder with what is installed on a machine, and plans the steps that are missing.

Planning changes nothing, so a refused installation leaves the machine as it was. Each step is planned from the state of
the machine, and each file is replaced atomically, so a repeated installation completes an interrupted one. Data, and
edits of units, are never overwritten. Settings are replaced only on request.

Root runs these steps, so neither the service user nor another user of the machine may control what they change.
"""

import os
import shlex
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftq.cli.setup import client_env, credentials, nightly_backup, node_folder, ports
from raftq.cli.setup.cluster_folder import CA_KEY
from raftq.cli.setup.machine import Machine, last_line
from raftq.cli.setup.node_folder import BACKUP_TOKEN, ETC, RECORD, SECRET, SETTINGS, UNIT, UNITS, USER
from raftq.client.validation import checked_token
from raftq.common import text_files
from raftq.node import bootstrap_record, data_folders, identity
from raftq.node.credentials import secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses
from raftq.node.settings.config import Config
from raftq.storage.fsync import sync_folder

#: If the data folder is a mount point, the data of an old node moves into a subfolder whose name begins with this.
MOVED_PREFIX = "moved-aside."
#: A file among the settings of a node that was installed for a restore, and has not been started with data since.
AWAITS_RESTORE = "awaits-restore"


class Step(NamedTuple):
    description: str
    run: Callable[[], object]


class Installation:
    """The plan for one node folder. Planning and the steps raise Fatal, UnusableFile and OSError."""

    def __init__(
        self,
        source: Path,
        machine: Machine,
        *,
        start: bool,
        is_deployed: bool = False,
        restart: bool = False,
        replace_settings: bool = False,
        remove_backup: bool = False,
    ) -> None:
        """With `is_deployed`, `source` is a temporary copy that `raftq setup deploy` has sent."""
        self._source = source
        self._machine = machine
        self._etc = machine.path(ETC)
        self._is_deployed = is_deployed
        self._replaces_settings = replace_settings
        self.steps: list[Step] = []
        #: What the installation leaves as it is, although the operator may expect a change.
        self.notes: list[str] = []
        #: Warnings to print after the steps, which add those of `raftq doctor`.
        self.warnings: list[str] = []
        self._is_first = not (self._etc / SETTINGS).exists()
        #: The settings that the node will use: the installed ones, if there are any.
        self.config, copied = self._choose_settings()
        self._data = machine.path(self.config.data)
        self._is_running = machine.runs_node(self.config)
        self._restarts = restart and self._is_running
        if self._restarts and not (machine.has_systemd() and machine.service_is("active")):
            raise Fatal(Exit.CONFIG, "the node runs without the service raftq: change and restart it yourself")
        self._starts = start and machine.has_systemd() and not self._is_running
        self._check_address()
        if self._replaces_settings:
            ports.check_change(self.config, copied)
            machine.check_ports(copied, self.config if self._is_running else None)
        self._plan_user()
        if self._is_first and machine.has_systemd():
            self._plan_disable(start)
        if self.config.data == copied.data:  # the service user can write any path into the installed settings
            self._plan_data()
        self._plan_files()
        self._plan_restore_marker(start)
        self._plan_restart(copied)
        if machine.has_systemd():
            self._plan_service(start)
        if remove_backup:
            self._plan_backup_removal()
        else:
            self._plan_backup(start)
        if not is_deployed:
            self._plan_cleanup()

    def outcome(self) -> str:
        """Describe the state of the node after the steps, and how to start it if it does not run."""
        node = f"{self.config.node_id} of the cluster {self.config.cluster_id}"
        if self._starts:
            return f"{node} runs at {self.config.public_url}. Its log: sudo journalctl -u raftq"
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
        different = node_folder.different_settings(config, copied)
        self._replaces_settings &= bool(different)
        if self._replaces_settings and "data" in different:
            line = f"data is {config.data} on the machine, but {copied.data} in {self._source / SETTINGS}"
            raise Fatal(Exit.CONFIG, f"{line}: the node would start without its data, so move the data by hand")
        if different and not self._replaces_settings:
            advice = "edit the installed file and restart the node"
            self.notes.append(
                f"keep {ETC / SETTINGS}: {self._source / SETTINGS} differs in {', '.join(different)}. "
                f"To change settings, {'add --replace-settings' if self._is_deployed else advice}"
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
        machine = self._machine
        program = self._machine.program()
        if machine.is_superuser() and (done := machine.run(*program, "--version", as_service=True)).returncode != 0:
            raise Fatal(
                Exit.CONFIG,
                f"the user {USER} cannot run {shlex.join(program)} ({last_line(done)}): install raftq and its Python "
                'where every user can read them, as in "Install the package" in docs/operating/machines.md',
            )
        if machine.service_user() is None:
            self.steps.append(Step(f"create the user {USER}", partial(machine.create_user, self.config.data)))

    def _plan_disable(self, start: bool) -> None:
        """An earlier node of the machine may have left its units enabled, so that a reboot would start them."""
        wanted = {UNIT: start, nightly_backup.TIMER: start and (self._source / BACKUP_TOKEN).exists()}
        for unit, is_wanted in wanted.items():
            if not is_wanted and self._machine.service_is("enabled", unit):
                disable = partial(self._machine.must_run, "systemctl", "disable", "--now", unit)
                self.steps.append(Step(f"disable {unit}", disable))

    def _plan_data(self) -> None:
        data = self._data
        config = self.config
        if self._is_first and self._is_running:
            line = f"a node runs on this machine, but not with {ETC / SETTINGS}: stop it, or use another machine"
            raise Fatal(Exit.FOLDER_IN_USE, line)
        if not (data / "data.mdb").exists():
            if self._is_first and not _is_empty(data):
                line = f"{data} contains files, but no data of a node: move them, or set another data in {SETTINGS}"
                raise Fatal(Exit.CONFIG, line)
            if not data.exists():
                self.steps.append(Step(f"create {data}", partial(self._create_service_folder, data)))
            elif _is_empty(data) and not self._is_owned(data):
                self.steps.append(Step(f"make {USER} the owner of {data}", partial(self._create_service_folder, data)))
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
        names, notes = credentials.select(self._source, self._etc, self.config.node_id, is_deployed=self._is_deployed)
        self.notes += notes
        self._plan_bootstrap_record()
        for name in [*names, *([SETTINGS] if self._is_first else [])]:
            target = self._etc / name
            write = partial(self._write_private, target, (self._source / name).read_bytes())
            self.steps.append(Step(f"{'replace' if target.exists() else 'write'} {target}", write))
        if self._replaces_settings:
            self.steps.append(Step(f"check the new settings as the user {USER}", self._check_new_settings))
        elif self.steps or self._restarts or not self._is_running:
            self.steps.append(Step(f"check the settings and certificates as the user {USER}", self._run_doctor))

    def _plan_restore_marker(self, start: bool) -> None:
        """Nodes that start before their restore would form an empty cluster, which accepts messages."""
        marker = self._etc / AWAITS_RESTORE
        is_empty = not self._is_running and not (self._data / "data.mdb").exists()
        if not start and self._is_first and is_empty and not self.config.join:
            self.steps.append(Step(f"write {marker}", partial(self._write_private, marker, b"")))
        elif start and marker.exists():
            if is_empty:
                line = f"the node was installed with --no-start, and nothing was restored into {self.config.data}"
                advice = f"To start without data instead, delete {ETC / AWAITS_RESTORE} there"
                raise Fatal(Exit.CONFIG, f"{line}: run raftq restore on its machine. {advice}")
            self.steps.append(Step(f"delete {marker}", marker.unlink))

    def _plan_restart(self, copied: Config) -> None:
        """The node stops before its settings change, so that the next run starts it after an interruption."""
        if self._restarts:
            stop = partial(self._machine.must_run, "systemctl", "stop", UNIT)
            self.steps.append(Step("stop the service raftq", stop))
        if self._replaces_settings:
            file = self._etc / SETTINGS
            previous = self._etc / f"{SETTINGS}.previous"
            self.steps.append(
                Step(f"copy {file} to {previous}", partial(self._write_private, previous, file.read_bytes()))
            )
            self.steps.append(
                Step(f"replace {file}", partial(self._write_private, file, (self._source / SETTINGS).read_bytes()))
            )
            self.config = copied

    def _plan_bootstrap_record(self) -> None:
        """Give the node a file in which to record its cluster. The copied folder may know that the cluster exists."""
        target = self._etc / RECORD
        cluster_id = self.config.cluster_id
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
        machine = self._machine
        template = node_folder.upgrade_unit(text_files.read(self._source / UNIT))
        self._plan_unit(UNIT, template, f"{self._source / UNIT} differs")
        if start and not machine.service_is("enabled"):  # `enable` also makes systemd reload its units
            self.steps.append(Step("enable the service raftq", partial(machine.must_run, "systemctl", "enable", UNIT)))
        if self._starts:
            machine.check_ports(self.config)
        if self._starts or self._restarts:
            self.steps.append(Step("start the service raftq", partial(machine.start_service, self.config)))

    def _plan_unit(self, name: str, template: str, difference: str) -> None:
        unit = self._machine.path(UNITS / name)
        text = node_folder.adapt_unit(template, self._machine.program(), self.config.data)
        if not unit.exists():
            self.steps.append(Step(f"write {unit}", partial(self._write_unit, unit, text)))
            return
        installed = text_files.read(unit)
        upgraded = node_folder.upgrade_unit(installed) if name == UNIT else nightly_backup.upgrade_unit(installed)
        if upgraded != installed:
            self.steps.append(Step(f"update {unit}", partial(self._write_unit, unit, upgraded)))
        if upgraded != installed or self._machine.has_outdated_unit(name):
            self.steps.append(Step("reload the units", partial(self._machine.must_run, "systemctl", "daemon-reload")))
        if upgraded != text:
            self.notes.append(f"keep {'your edits of ' if upgraded != installed else ''}{unit}: {difference}")

    def _plan_backup(self, start: bool) -> None:
        """Install the nightly backup if the node's folder has a token for it."""
        machine = self._machine
        source = self._source / BACKUP_TOKEN
        target = self._etc / BACKUP_TOKEN
        if not source.exists():
            return
        try:
            token = f"{checked_token(text_files.read(source))}\n".encode()
        except ValueError as error:
            line = f"{BACKUP_TOKEN} in the set-up folder has no token ({error}): write it with raftq tokens create"
            raise Fatal(Exit.FILE_REFUSED, line) from error
        if not target.exists() or target.read_bytes() != token:
            self.steps.append(Step(f"write {target}", partial(self._write_private, target, token)))
        if not (folder := machine.path(nightly_backup.FOLDER)).exists():
            self.steps.append(Step(f"create {folder}", partial(self._create_service_folder, folder)))
        if not machine.has_systemd():
            command = shlex.join(
                [
                    *nightly_backup.TIMEOUT_COMMAND,
                    *machine.program(),
                    "setup",
                    "nightly-backup",
                    str(nightly_backup.FOLDER),
                ]
            )
            self.notes.append(f"this machine has no systemd, so let the user {USER} run this every night: {command}")
            return
        for name, text in nightly_backup.UNIT_TEXTS.items():
            self._plan_unit(name, text, "it was edited. Delete it to get the unit of raftq setup")
        if start and not all(machine.service_is(state, nightly_backup.TIMER) for state in ("enabled", "active")):
            enable = partial(machine.must_run, "systemctl", "enable", "--now", nightly_backup.TIMER)
            self.steps.append(Step("enable the nightly backup", enable))

    def _plan_backup_removal(self) -> None:
        machine = self._machine
        token = self._etc / BACKUP_TOKEN
        if machine.has_systemd() and machine.service_is("enabled", nightly_backup.TIMER):
            disable = partial(machine.must_run, "systemctl", "disable", "--now", nightly_backup.TIMER)
            self.steps.append(Step("disable the nightly backup", disable))
        if token.exists():
            self.steps.append(Step(f"delete {token}", token.unlink))

    def _plan_cleanup(self) -> None:
        """Delete the secrets from the copy, which usually lies in a home folder. The set-up folder keeps its own."""
        parent = self._source.resolve().parent
        if (parent / SECRET).exists() and any((parent / name).exists() for name in (CA_KEY, client_env.NAME)):
            self.notes.append(f"keep {parent}: it is the whole set-up folder. Move it off this machine")
            return
        for name in (SECRET, BACKUP_TOKEN, node_folder.key_name(self.config.node_id)):
            file = self._source / name
            if file.exists():
                self.steps.append(Step(f"delete the copy {file}", partial(self._delete_copy, file)))

    def _is_owned(self, path: Path) -> bool:
        user = self._machine.service_user()
        return path.name.startswith(("lost+found", MOVED_PREFIX)) or (
            user is not None and path.stat().st_uid == user[0]
        )

    def _create_service_folder(self, folder: Path) -> None:
        user = self._machine.service_user()
        assert user is not None
        _create_folder(folder, user, 0o700)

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

    def _check_new_settings(self) -> None:
        staged = self._etc / f"{SETTINGS}.new"
        self._write_private(staged, (self._source / SETTINGS).read_bytes())
        try:
            self._run_doctor(staged.name)
        finally:
            staged.unlink()

    def _run_doctor(self, settings: str = SETTINGS) -> None:
        done = self._machine.run(*self._machine.program(), "doctor", "--config", str(ETC / settings), as_service=True)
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
    folder = source.resolve()
    caller = os.environ.get("SUDO_UID", "")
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
    return not folder.exists() or all(entry.name.startswith(("lost+found", MOVED_PREFIX)) for entry in folder.iterdir())
