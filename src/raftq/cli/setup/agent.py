"""The part of `raftq setup deploy` that runs on the machine of a node, as root. It serves one request.

The operator's computer and the machine may run different releases, so new fields of these structs must be optional.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from raftq import __version__
from raftq.cli.setup import credentials, nightly_backup, node_folder
from raftq.cli.setup.file_errors import file_errors
from raftq.cli.setup.installation import MOVED_PREFIX, Installation, Step
from raftq.cli.setup.machine import Machine
from raftq.cli.setup.node_folder import CA, ETC, RECORD, SECRET, SETTINGS, UNIT
from raftq.common import text_files
from raftq.node import bootstrap_record, folder_lock
from raftq.node.credentials import secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.old_site import records
from raftq.node.settings.config import Config
from raftq.storage.fsync import sync_folder


class Request(msgspec.Struct, kw_only=True):
    #: The path of the node's folder on the operator's computer, for messages.
    label: str
    #: The content of the node's files by name. To inspect the machine, the settings are enough.
    files: dict[str, bytes]
    install: bool = False
    dry_run: bool = False
    start: bool = True
    restart: bool = False
    replace_settings: bool = False
    #: Stop the node that is installed, and rename its folders.
    move_aside: bool = False
    #: Listen on the node's addresses until standard input closes.
    listen: bool = False
    #: Addresses to which the machine tries to connect.
    connect: list[str] = []
    #: Disable the nightly backup, and delete its token.
    remove_backup: bool = False
    #: Try the installed backup token on the machine's node.
    check_backup_token: bool = False


class InstalledNode(msgspec.Struct, kw_only=True):
    cluster_id: str
    node_id: str
    is_running: bool
    #: The names of the settings that differ from those in the request.
    different_settings: list[str] = []
    #: The certificate chain and the trusted CAs, in PEM.
    certificate: str = ""
    ca: str = ""
    has_matching_key: bool = True
    secret_stage: str = ""
    secret_fingerprints: list[str] = []
    #: The clusters that the node's cluster has replaced -> whether the recovery had `--stop-old-site`.
    replaced_clusters: dict[str, bool] = {}
    #: False if the node is known to have never stored a committed entry.
    has_been_member: bool = True
    #: Whether the node's bootstrap record is known to list its cluster.
    has_recorded_cluster: bool = False
    #: The content of the installed settings file, and the URLs in it.
    settings: bytes = b""
    api_urls: list[str] = []
    #: After `check_backup_token`, the id of that token if the node accepts it.
    working_backup_token: str | None = None


class Response(msgspec.Struct, kw_only=True):
    #: The node on the machine after the request, if there is one.
    node: InstalledNode | None = None
    #: The steps that have run, notes and warnings.
    lines: list[str] = []
    error: str = ""
    exit_code: int = 0
    #: The reason for each address of `connect` that the machine cannot reach.
    connection_failures: dict[str, str] = {}
    #: The release that is installed on the machine.
    version: str = ""


def serve(request: Request, machine: Machine, sockets: ExitStack) -> Response:
    """The sockets of a request to listen stay open until the caller closes `sockets`."""
    response = Response(version=__version__, connection_failures=machine.connection_failures(request.connect))
    memory = machine.path(Path("/run"))  # so that the secrets are not written to a disk twice
    with tempfile.TemporaryDirectory(prefix="raftq-setup-", dir=memory if memory.is_dir() else None) as temporary:
        source = Path(temporary)
        try:
            with file_errors():
                for name, content in request.files.items():
                    secret_file.write(source / Path(name).name, content)
                if request.install:
                    for line in _install(request, source, machine):
                        response.lines.append(line.replace(temporary, request.label))
                response.node = _inspect(source, machine)
                if request.check_backup_token and response.node is not None:
                    response.node.working_backup_token = nightly_backup.working_token_id(machine.path(ETC))
                if request.listen:
                    is_running = response.node is not None and response.node.is_running
                    running = node_folder.load_settings(machine.path(ETC)) if is_running else None
                    sockets.enter_context(machine.listening(node_folder.load_settings(source), running))
        except Fatal as error:
            response.error = str(error).replace(temporary, request.label)
            response.exit_code = int(error.code)
    return response


def _inspect(source: Path, machine: Machine) -> InstalledNode | None:
    etc = machine.path(ETC)
    if not (etc / SETTINGS).exists():
        return None
    config = node_folder.load_settings(etc)
    node = InstalledNode(
        cluster_id=config.cluster_id,
        node_id=config.node_id,
        is_running=machine.runs_node(config),
        different_settings=node_folder.different_settings(config, node_folder.load_settings(source)),
    )
    node.settings = (etc / SETTINGS).read_bytes()
    node.api_urls = config.public_url.split(",")
    with suppress(ValueError):
        if config.bootstrap_record_file == str(etc / RECORD):
            node.has_been_member = node.has_recorded_cluster = config.cluster_id in bootstrap_record.read(etc / RECORD)
    recoveries = records.read_recoveries(machine.path(config.data), config.cluster_id)
    node.replaced_clusters = {item.old_cluster_id: item.stops_old_site for item in recoveries}
    certificate = etc / node_folder.certificate_name(config.node_id)
    node.certificate, node.ca = (text_files.read(file) if file.exists() else "" for file in (certificate, etc / CA))
    node.has_matching_key = credentials.has_matching_key(etc, config.node_id)
    if (etc / SECRET).exists():
        secrets = credentials.read_secrets(etc / SECRET)
        node.secret_stage = secrets.stage
        node.secret_fingerprints = secrets.fingerprints
    return node


def _install(request: Request, source: Path, machine: Machine) -> Iterator[str]:
    """Run the steps, and yield the lines for the operator."""

    def run(steps: list[Step]) -> Iterator[str]:
        for step in steps:
            yield f"would {step.description}" if request.dry_run else step.description
            if not request.dry_run:
                step.run()

    if request.move_aside and (machine.path(ETC) / SETTINGS).exists():
        credentials.select(source, source / "nothing", node_folder.load_settings(source).node_id)  # check them first
        yield from run(_plan_move(machine, node_folder.load_settings(machine.path(ETC))))
        if request.dry_run:
            yield "would install the node as on a new machine"
            return
    installation = Installation(
        source,
        machine,
        start=request.start,
        is_deployed=True,
        restart=request.restart,
        replace_settings=request.replace_settings,
        remove_backup=request.remove_backup,
    )
    yield from installation.notes
    yield from run(installation.steps)
    yield from (f"warning: {warning}" for warning in installation.warnings)
    if not installation.steps:
        yield "there is nothing to change"
    if not request.dry_run and not machine.runs_node(installation.config):
        yield from installation.outcome().splitlines()


def _plan_move(machine: Machine, old: Config) -> list[Step]:
    """The settings move last, so that a repeated run still finds the data."""
    etc = machine.path(ETC)
    data = machine.path(old.data).resolve()
    steps = []
    if machine.has_systemd() and machine.service_is("active"):
        steps.append(
            Step(f"stop {old.node_id} of {old.cluster_id}", partial(machine.must_run, "systemctl", "stop", UNIT))
        )
    elif folder_lock.is_locked(data):
        raise Fatal(Exit.FOLDER_IN_USE, f"{old.node_id} runs without the service raftq: stop it yourself")
    if (data / "data.mdb").exists():  # the service user can write any path into the settings
        if machine.is_mount(data):
            target = _unused(data / f"{MOVED_PREFIX}{old.cluster_id}", resume=True)
        else:
            target = _unused(Path(f"{data}.{old.cluster_id}"))
        steps.append(Step(f"move the data in {data} to {target}", partial(_move, data, target)))
    target = _unused(Path(f"{etc}.{old.cluster_id}"))
    return [*steps, Step(f"move {etc} to {target}", partial(_move, etc, target))]


def _unused(path: Path, *, resume: bool = False) -> Path:
    """With `resume`, the target of an interrupted move counts as unused. It has no data.mdb, which moves last."""
    number = 1
    found = path
    while found.is_symlink() or (found / "data.mdb" if resume else found).exists():
        number += 1
        found = Path(f"{path}.{number}")
    return found


def _move(folder: Path, target: Path) -> None:
    """Rename a folder. A mount point cannot be renamed, so its content moves into a subfolder."""
    if target.parent == folder:
        entries = [entry for entry in folder.iterdir() if not entry.name.startswith(("lost+found", MOVED_PREFIX))]
        target.mkdir(mode=0o700, exist_ok=True)
        # The service user owns `folder`, and could replace `target` by a link to a folder of root.
        descriptor = os.open(target, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            for entry in sorted(entries, key=lambda entry: entry.name == "data.mdb"):
                os.rename(entry, entry.name, dst_dir_fd=descriptor)
        finally:
            os.close(descriptor)
        sync_folder(target)
    else:
        folder.rename(target)
    sync_folder(target.parent)
