"""The commands `raftq setup create`, `install`, `add` and `renew`."""

import shlex
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.access.tls import parse_host, parse_node
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.option_types import FOLDER, Number
from raftq.cli.common.output import echo
from raftq.cli.setup import deploy_commands, node_folder
from raftq.cli.setup.file_errors import file_errors
from raftq.cli.setup.machine import Machine
from raftq.cli.setup.node_folder import Network, NewNode
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses, config_sources

if TYPE_CHECKING:
    from raftq.cli.setup.cluster_folder import ClusterFolder

# The modules that need the extra `server` are imported lazily: they are slow to import, and --help works without them.


def _network_options(command: Callable[..., Any]) -> Callable[..., Any]:
    port = Number(1024, 65535)
    default = "the same as on the other nodes, or"
    api = click.option("--api-port", type=port, help=f"Port for clients.  [default: {default} 7701]")
    peer = click.option("--peer-port", type=port, help=f"Port for the other nodes.  [default: {default} 8701]")
    ipv6 = click.option("--ipv6", is_flag=True, help="Listen on IPv6, for host names that have only IPv6 addresses.")
    return api(peer(ipv6(command)))


def _parse_tls_names(_context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]) -> list[str]:
    return [parse_host(name, "--tls-name") for value in values for name in value.split(",")]


_tls_name_option = click.option(
    "--tls-name",
    "tls_names",
    multiple=True,
    callback=_parse_tls_names,
    metavar="HOST",
    help="Put this name into the certificates of all nodes, now and later, for example the name of a load balancer. "
    "May be repeated.",
)


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq setup create orders n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3",
        "raftq setup deploy orders --dry-run",
        "raftq setup add orders dr1=10.9.0.1 --standby",
        "raftq setup renew orders",
        "raftq setup sync orders --from dr1",
    ),
)
def setup() -> None:
    """Set up a cluster on several machines.

    On your computer, `create` writes a set-up folder with one folder for each node. `deploy` installs these
    folders on the machines with ssh. Without ssh, copy each node's folder to its machine, and run `install` there as
    root.
    """


@setup.command()
@click.argument("folder", type=FOLDER)
@click.argument("nodes", nargs=-1, required=True, metavar="NODE=HOST...")
@click.option("--cluster-id", metavar="NAME", help="Name of the cluster.  [default: the name of FOLDER]")
@_tls_name_option
@_network_options
def create(
    folder: Path,
    nodes: tuple[str, ...],
    cluster_id: str | None,
    tls_names: list[str],
    api_port: int | None,
    peer_port: int | None,
    ipv6: bool,
) -> None:
    """Write the settings, certificates, secret and first token of a new cluster into FOLDER.

    FOLDER must not exist. HOST is the host name or IP address at which other nodes and clients reach the node. If
    clients also use other hosts, append them: n1=10.0.0.1,n1.example.com.

    Keep FOLDER, and keep it private. It contains the key of the cluster's CA, which `add` and `renew` need, and a token
    with all rights.
    """
    from raftq.cli.setup import cluster_folder

    if "=" in folder.name and cluster_id is None:
        raise click.UsageError(f"name the cluster first, as in: raftq setup create orders {folder} ...")
    source = "the cluster's name" if cluster_id is None else "--cluster-id"
    cluster_id = config_sources.parse_setting("cluster_id", cluster_id or folder.absolute().name, source)
    new_nodes = [_parse_node(text) for text in nodes]
    with file_errors():
        network = _network(Network(7701, 8701, ipv6=False), api_port, peer_port, ipv6)
        cluster_folder.create(folder, cluster_id, new_nodes, network, tls_names)
    echo(f"wrote {folder}. Keep it private: it has the key of the CA, and a token with all rights")
    if len(new_nodes) < 3:
        echo("warning: a cluster of fewer than three nodes stops when one node fails")
    _print_install_steps(folder, {node.name: node.hosts[0] for node in new_nodes})
    _print_commands("Then use the cluster:", _load_client_env(folder), "raftq cluster")


@setup.command()
@click.argument("folder", type=FOLDER)
@click.option("--dry-run", is_flag=True, help="Only show what would change.")
@click.option(
    "--no-start",
    is_flag=True,
    help="Do not enable or start the service. Use this if you want to run `raftq restore` first.",
)
def install(folder: Path, dry_run: bool, no_start: bool) -> None:
    """Install the folder of one node on this machine, and start the node.

    Run it as root. It creates the user raftq, /etc/raftq, the data folder and the systemd service raftq. Without
    systemd, it prints the command that starts the node. Then it deletes the node's key and the secret from FOLDER.

    You can repeat the command, even while the node runs. It installs renewed certificates and a rotated secret, and
    never overwrites data or different settings.
    """
    from raftq.cli.setup.installation import Installation

    machine = Machine()
    as_root = f"run it as root: sudo raftq setup install {shlex.quote(str(folder))}"
    if not (dry_run or machine.is_superuser()):
        raise Fatal(Exit.USAGE, f"the installation creates a user and a service, so {as_root}")
    with file_errors(missing="copy the node's folder again", denied="" if machine.is_superuser() else as_root):
        installation = Installation(folder, machine, start=not no_start)
        for note in installation.notes:
            echo(note)
        for step in installation.steps:
            echo(f"would {step.description}" if dry_run else step.description)
            if not dry_run:
                step.run()
    for warning in installation.warnings:
        echo(f"warning: {warning}")
    if not installation.steps:
        echo("there is nothing to change")
    echo("nothing was changed (--dry-run)" if dry_run else installation.outcome())


@setup.command()
@click.argument("folder", type=FOLDER)
@click.argument("node_text", nargs=-1, required=True, metavar="NODE=HOST...")
@click.option(
    "--standby", is_flag=True, help="The node will be a standby: it does not vote, and clients do not use it."
)
@click.option(
    "--replace", "replaces", metavar="OLD", help="The new node replaces the node OLD, and may have the same name."
)
@_network_options
def add(
    folder: Path,
    node_text: tuple[str, ...],
    standby: bool,
    replaces: str | None,
    api_port: int | None,
    peer_port: int | None,
    ipv6: bool,
) -> None:
    """Write the folders of new nodes or standbys into the set-up FOLDER, and print the next steps.

    The nodes get the settings that all other nodes in FOLDER share. The cluster itself changes only when you run
    `raftq setup deploy`, or the printed `raftq cluster` commands.
    """
    from raftq.cli.setup.cluster_folder import ClusterFolder, Joining

    nodes = [_parse_node(text) for text in node_text]
    if replaces is not None and len(nodes) > 1:
        raise click.UsageError(f"only one node can replace {replaces}: add the others with a second command")
    with file_errors():
        cluster = ClusterFolder(folder)
        network = _network(cluster.network(), api_port, peer_port, ipv6)
        moved = cluster.add(nodes, network, Joining(standby, replaces))
    commands = []
    for node in nodes:
        echo(f"wrote {folder / node.name}" + (f", and moved the folder of {replaces} to {moved}" if moved else ""))
        if not cluster.can_sign:
            files = f"{node_folder.certificate_name(node.name)} and {node_folder.key_name(node.name)}"
            echo(f"{folder} has no key of a CA: put {files} from your own CA into {folder / node.name}")
        old = cluster.joining[node.name].replaces
        if old:
            change = ["replace", old, node.name]
        elif standby:
            change = ["add", node.name, "--standby"]
        else:
            change = ["add", node.name]
        commands.append(shlex.join(["raftq", "cluster", *change, "--peer-address", network.peer_address(node)]))
    _print_install_steps(folder, {node.name: node.hosts[0] for node in nodes}, _load_client_env(folder), *commands)


@setup.command()
@click.argument("folder", type=FOLDER)
@_tls_name_option
def renew(folder: Path, tls_names: list[str]) -> None:
    """Renew the certificates of all nodes in the set-up FOLDER, and print the next steps.

    If the cluster responds, members that have no folder in FOLDER get one first. The node folders also get the current
    FOLDER/secret. Nodes load the installed files while they run.
    """
    from raftq.cli.setup.cluster_folder import CHANGE_CA, ClusterFolder
    from raftq.node.credentials.certificate_authority import NODE_DAYS

    with file_errors():
        cluster = ClusterFolder(folder)
        is_complete = cluster.can_sign and _adopt_members(cluster)
        ca_expires = cluster.renew(tls_names)
    echo(f"renewed the certificates of {', '.join(cluster.nodes)} for {NODE_DAYS} days")
    if not is_complete:
        echo(f"found no leader, so this list lacks any node that joined without a folder in {folder}")
    if ca_expires < datetime.now(UTC) + timedelta(days=NODE_DAYS):
        echo(f"warning: they stop working on {ca_expires:%Y-%m-%d}, when the CA expires. Before that, {CHANGE_CA}")
    _print_install_steps(folder, {name: node_folder.hosts(config)[0] for name, config in cluster.nodes.items()})


for _command in deploy_commands.COMMANDS:
    setup.add_command(_command)


def _adopt_members(folder: ClusterFolder) -> bool:
    """Write a folder for each member of the cluster that has none. Return False if the members are unknown."""
    from raftq.cli.setup import folder_sync
    from raftq.cli.setup.live_cluster import LiveCluster

    live = LiveCluster(folder)
    views = live.survey(folder.nodes)
    ids = {config.cluster_id for config in folder.nodes.values()}
    cluster = live.leader_view(ids.pop(), views) if len(ids) == 1 else None
    if cluster is not None:
        folder_sync.warn_of_unknown_members(folder, cluster)
    for step in list(folder_sync.missing_folders(folder, cluster)) if cluster else []:
        echo(step.description)
        step.run()
    if other := next((name for name, view in views.items() if view.cluster_id != folder.nodes[name].cluster_id), None):
        advice = f"If it was recovered, run raftq setup sync {folder.argument} --from {other}, and renew again"
        echo(f"warning: {other} belongs to the cluster {views[other].cluster_id}. {advice}")
    return cluster is not None


def _parse_node(text: str) -> NewNode:
    name, hosts = parse_node(text, "raftq setup")
    for host in hosts:
        try:
            address = addresses.validate(f"[{host}]:1" if ":" in host else f"{host}:1")
        except ValueError:
            address = ""
        is_mistyped_ip = host.replace(".", "").isdecimal() and not addresses.is_ip(host)
        if not address or is_mistyped_ip or host.startswith("-") or addresses.is_wildcard(address):
            raise click.UsageError(f"other machines cannot reach {name} at {host}: give its host name or IP address")
    return NewNode(name, hosts)


def _network(default: Network, api_port: int | None, peer_port: int | None, ipv6: bool) -> Network:
    network = Network(api_port or default.api_port, peer_port or default.peer_port, ipv6 or default.ipv6)
    if network.api_port == network.peer_port:
        raise click.UsageError(f"--api-port and --peer-port are both {network.api_port}: choose two ports")
    return network


def _print_install_steps(folder: Path, host_by_node: Mapping[str, str], *then: str) -> None:
    deploy = shlex.join(["raftq", "setup", "deploy", str(folder)])
    _print_commands("Install the files on the machines, which need raftq with the extra [server]:", deploy)
    commands = []
    for node, host in host_by_node.items():
        commands.append(shlex.join(["scp", "-r", str(folder / node), f"[{host}]:" if ":" in host else f"{host}:"]))
        commands.append(shlex.join(["ssh", host, "sudo", "raftq", "setup", "install", node]))
    _print_commands("Or do that by hand:", *commands, *then)


def _load_client_env(folder: Path) -> str:
    return f"source {shlex.quote(str(folder / 'client.env'))}"


def _print_commands(title: str, *commands: str) -> None:
    echo("\n".join(["", title, *(f"  {command}" for command in commands)]))
