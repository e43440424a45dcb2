"""The `raftq setup` commands that contact the cluster or its machines, and the two that they run on a machine."""

import shlex
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from raftq.cli.access import secret_rotation
from raftq.cli.access.secret_files import replace_secret_file
from raftq.cli.common.option_types import FOLDER
from raftq.cli.common.output import echo, echo_exact
from raftq.cli.setup import node_folder
from raftq.cli.setup.file_errors import file_errors
from raftq.cli.setup.machine import Machine
from raftq.cli.setup.node_folder import BACKUP_TOKEN, CA, ETC, SECRET
from raftq.common import text_files
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local.http_probe import Credentials
from raftq.node.local.local_credentials import new_secret

if TYPE_CHECKING:
    from raftq.cli.setup.cluster_folder import ClusterFolder
    from raftq.cli.setup.deployment import Deployment
    from raftq.node.credentials.cluster_secrets import ClusterSecrets

# The modules that need the extra `server` are imported lazily: they are slow to import, and --help works without them.


def _parse_ssh(_context: click.Context, _parameter: click.Parameter, value: str) -> list[str]:
    try:
        return shlex.split(value) or ["ssh"]
    except ValueError as error:
        raise click.BadParameter(f"{str(error).lower()} in {value!r}") from error


_ssh_option = click.option(
    "--ssh",
    default="ssh",
    envvar="RAFTQ_SSH",
    show_envvar=True,
    callback=_parse_ssh,
    metavar="COMMAND",
    help="The ssh command with its options, such as 'ssh -l ubuntu -p 2222'.  [default: ssh]",
)


@contextmanager
def _locked(path: Path) -> Iterator[ClusterFolder]:
    """Yield the set-up folder. The lock keeps two commands from restarting two nodes at once."""
    from raftq.cli.setup.cluster_folder import ClusterFolder

    with file_errors():
        folder = ClusterFolder(path)
        lock = FolderLock(path, f"another raftq setup command uses {path}: wait until it has ended")
        try:
            yield folder
        finally:
            lock.unlock()


@click.command()
@click.argument("folder", type=FOLDER)
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option("--skip", multiple=True, metavar="NODE", help="Leave out a node whose machine is down. May be repeated.")
@click.option(
    "--replace-settings",
    is_flag=True,
    help="Replace installed settings that differ from those in FOLDER, and restart the nodes whose settings change.",
)
@click.option("--restart", is_flag=True, help="Restart all nodes, for example after an upgrade of the package.")
@click.option(
    "--move-aside",
    is_flag=True,
    help="If the machine of a new node has an old node, stop that node, and rename its settings and data folders. With "
    "a new FOLDER, this starts a set-up again.",
)
@click.option("--remove-names", is_flag=True, help="Install certificates that lack a host name of the installed ones.")
@click.option("--no-start", is_flag=True, help="Do not start nodes. Use this if you want to run `raftq restore` first.")
@click.option(
    "--nightly-backups/--no-nightly-backups",
    default=None,
    help="Turn the nightly backups of all machines on or off. Later deployments keep the choice.",
)
@_ssh_option
def deploy(
    folder: Path,
    dry_run: bool,
    skip: tuple[str, ...],
    replace_settings: bool,
    restart: bool,
    move_aside: bool,
    remove_names: bool,
    no_start: bool,
    nightly_backups: bool | None,
    ssh: list[str],
) -> None:
    """Install the files of the set-up FOLDER on all machines with ssh, and add new nodes to the cluster.

    It logs in to each machine with your own ssh, as root or as a user who can run sudo without a password. It handles
    one node at a time, stops at the first failure, and can be repeated. It restarts a node only if you ask for that,
    and only when `raftq cluster can-restart` allows it. It never deletes data.

    If the cluster runs, the command first updates FOLDER as `raftq setup sync` does.
    """
    from raftq.cli.setup.deployment import Deployment, Options

    if no_start and (restart or replace_settings):
        raise click.UsageError("--restart and --replace-settings start nodes: leave out --no-start")
    if no_start and nightly_backups is not None:
        raise click.UsageError("only a running cluster can turn nightly backups on or off: leave out --no-start")
    options = Options(
        ssh=ssh,
        skip=[name for names in skip for name in names.split(",")],
        can_skip=True,
        dry_run=dry_run,
        start=not no_start,
        restart=restart,
        replace_settings=replace_settings,
        move_aside=move_aside,
        remove_names=remove_names,
        nightly_backups=nightly_backups,
    )
    with _locked(folder) as cluster_folder:
        Deployment(cluster_folder, options).run()


@click.command()
@click.argument("folder", type=FOLDER)
@click.option("--from", "source", metavar="NODE", help="Follow the cluster of this node, after it was recovered.")
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
def sync(folder: Path, source: str | None, dry_run: bool) -> None:
    """Update the set-up FOLDER with the current members of the cluster.

    Members without a folder get one, the folders of former members are renamed, and client.env gets the current URLs.
    The command needs no ssh, and changes neither the machines nor the cluster.
    """
    from raftq.cli.setup import folder_sync
    from raftq.cli.setup.live_cluster import LiveCluster

    with _locked(folder) as cluster_folder:
        if source is not None and source not in cluster_folder.nodes:
            raise Fatal(Exit.USAGE, f"{folder} has no node {source}: its nodes are {', '.join(cluster_folder.nodes)}")
        live = LiveCluster(cluster_folder)
        if source is None:
            views = live.survey(cluster_folder.nodes)
            folder_sync.require_one_cluster(cluster_folder, {name: view.cluster_id for name, view in views.items()})
            if not views:
                raise live.no_leader_error(cluster_folder.cluster_id())
        cluster = live.wait_for_leader(source)
        folder_sync.warn_of_unknown_members(cluster_folder, cluster)
        for step in folder_sync.plan(cluster_folder, cluster):
            echo(f"would {step.description}" if dry_run else step.description)
            if not dry_run:
                step.run()
    members = ", ".join(member.id + " (standby)" * member.standby for member in cluster.nodes)
    done = f"{folder} describes the cluster {cluster.cluster_id}: {members}"
    echo("nothing was changed (--dry-run)" if dry_run else done)


@click.command()
@click.argument("folder", type=FOLDER)
@_ssh_option
def status(folder: Path, ssh: list[str]) -> None:
    """Show whether all machines have the certificates, the CAs and the secret of the set-up FOLDER.

    The exit code is 0 if they have, so that the next step of a change of the CA is safe. It is 33 if they have
    not, or if a certificate has expired. CAs are shown as fingerprints. The command uses ssh, and changes nothing.

    It also shows the age of the last backups. A missed backup is a warning, and does not change the exit code.
    """
    from raftq.cli.setup.cluster_folder import ClusterFolder
    from raftq.cli.setup.deployment import Deployment, Options
    from raftq.cli.setup.status import show

    with file_errors():
        cluster_folder = ClusterFolder(folder)
        show(cluster_folder, Deployment(cluster_folder, Options(ssh=ssh)))


@click.command("rotate-secret")
@click.argument("folder", type=FOLDER)
@_ssh_option
def rotate_secret(folder: Path, ssh: list[str]) -> None:
    """Give all nodes a new cluster secret, while they still accept the old one.

    The command runs the steps `add` and `switch` of a rotation on FOLDER/secret, and deploys each of them. If it is
    interrupted, run it again. Afterwards, give AWS clients their new keys, and run `raftq setup retire-secret`.
    """
    from raftq.cli.setup.deployment import Deployment, Options

    with _locked(folder) as cluster_folder:
        deployment = Deployment(cluster_folder, Options(ssh=ssh))
        file = folder / SECRET
        secrets, _ = _distribute(deployment, file)
        if secrets.stage == "switched":
            echo(
                "no secret was created, because the last rotation is not retired yet. If you need yet another secret, "
                "run raftq setup retire-secret, and then this command again"
            )
        while secrets.stage != "switched":
            is_first = secrets.stage == "single"
            replace_secret_file(
                file, (secrets.added(new_secret().strip()) if is_first else secrets.switched()).encode()
            )
            echo(f"added a new secret to {file}" if is_first else f"switched {file} to the new secret")
            secrets, _ = _distribute(deployment, file)
    echo(
        "all nodes use the new secret. Next: give AWS clients new keys, then "
        f"raftq setup retire-secret {cluster_folder.argument}"
    )


@click.command("retire-secret")
@click.argument("folder", type=FOLDER)
@secret_rotation.aws_idle_option
@_ssh_option
def retire_secret(folder: Path, aws_idle: float, ssh: list[str]) -> None:
    """Finish a rotation: remove the old secret from FOLDER/secret and from all nodes.

    The nodes then refuse the old secret, and the AWS keys derived from it. If the command is interrupted, run it again.
    """
    from raftq.cli.setup.deployment import Deployment, Options

    with _locked(folder) as cluster_folder:
        deployment = Deployment(cluster_folder, Options(ssh=ssh))
        file = folder / SECRET
        if secret_rotation.read_secrets(file).stage == "added":
            raise Fatal(
                Exit.FILE_REFUSED,
                f"the nodes still use the old secret: run raftq setup rotate-secret {cluster_folder.argument}",
            )
        secrets, found = _distribute(deployment, file)
        if secrets.stage == "switched":
            secret_rotation.require_idle_aws_keys(file, found, aws_idle)
            replace_secret_file(file, secrets.retired().encode())
            echo(f"removed the old secret from {file}")
            _distribute(deployment, file)
    echo(f"all nodes accept only the secret in {file}")


def _distribute(deployment: Deployment, file: Path) -> tuple[ClusterSecrets, secret_rotation.SecretStatus]:
    """Deploy the folder unless all nodes have loaded its secret file, and wait until they have."""
    from raftq.cli.setup.live_cluster import wait_while

    secrets = secret_rotation.read_secrets(file)

    def query() -> secret_rotation.SecretStatus:
        return deployment.cluster.call_leader("GET", "/v1/cluster/secrets", secret_rotation.SecretStatus)

    def find_obstacle() -> str:
        obstacles = secret_rotation.find_obstacles(file, secrets, query())
        return f"not all nodes have loaded {file}: {'; '.join(obstacles)}" if obstacles else ""

    if find_obstacle():
        deployment.run()
        wait_while(find_obstacle, Exit.REFUSED)
    return secrets, query()


@click.command(hidden=True)
def agent() -> None:
    """Serve one request of `raftq setup deploy`, from standard input."""
    from raftq.cli.setup.agent import Request, serve

    try:
        request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Request)
    except msgspec.DecodeError as error:
        raise Fatal(Exit.USAGE, f"standard input is not a request of raftq setup deploy: {error}") from error
    with ExitStack() as sockets:
        echo_exact(b"\n" + msgspec.json.encode(serve(request, Machine(), sockets)))
        sys.stdin.buffer.read()


@click.command("nightly-backup", hidden=True)
@click.argument("folder", type=FOLDER)
def nightly_backup(folder: Path) -> None:
    """Save a backup as FOLDER/1 on Mondays, and so on, if the node of this machine votes."""
    from raftq.cli.backups.commands import backup, backup_online
    from raftq.cli.setup.nightly_backup import NODE_WAIT_SECONDS, voter_url

    etc = Machine().path(ETC)
    with file_errors():
        config = node_folder.load_settings(etc)
        url = voter_url(config, Credentials(text_files.read(etc / BACKUP_TOKEN).strip(), etc / CA), NODE_WAIT_SECONDS)
    if url is None:
        echo(f"{config.node_id} does not vote, so it makes no backup")
        return
    options = ["--url", url, "--ca", str(etc / CA), "--token-file", str(etc / BACKUP_TOKEN)]
    file = folder / time.strftime("%u")
    with backup.make_context("backup", [str(file), *options]):
        backup_online(file, config.node_id)


COMMANDS = (deploy, sync, status, rotate_secret, retire_secret, agent, nightly_backup)
