"""The command `raftq tls dev`: creates a CA and node certificates for tests."""

from __future__ import annotations

import re
from pathlib import Path

import click

from raftq.cli.command_group import CommandGroup
from raftq.cli.option_types import FOLDER
from raftq.node import addresses, config_sources
from raftq.node.exit_codes import Exit, Fatal

_HOST = re.compile(r"[A-Za-z0-9._-]{1,253}")


@click.group(cls=CommandGroup, examples=("raftq tls dev tls --node n1=10.0.0.1,n1.example --node n2=10.0.0.2",))
def tls() -> None:
    """Create a CA and certificates for nodes."""


@tls.command()
@click.argument("folder", type=FOLDER)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    required=True,
    metavar="NODE=HOST[,HOST]",
    help="A node, with the host names and IP addresses under which others reach it. May be repeated.",
)
def dev(folder: Path, nodes: tuple[str, ...]) -> None:
    """Create a certificate authority (CA) in FOLDER, and certificates for nodes.

    If FOLDER already has a CA, it is used again. So you can add a node, or renew its certificate.

    The CA's private key is stored in FOLDER without encryption. Anyone who has that key can create a certificate for a
    node.
    """
    node_hosts = [parse_node(text, "--node") for text in nodes]
    # imported lazily: the import takes 0.1 seconds
    from raftq.node.certificate_authority import NODE_DAYS, CertificateAuthority

    try:
        authority = CertificateAuthority(folder)
        for node, hosts in node_hosts:
            authority.issue(node, hosts)
    except (OSError, ValueError) as error:
        raise Fatal(Exit.FILE_REFUSED, f"cannot make certificates in {folder}: {error}") from error
    click.echo(f"{authority.certificate}: certificate of the CA, for all nodes and clients")
    click.echo(f"{folder / 'ca.key'}: private key of the CA. Do not copy it")
    for node, hosts in node_hosts:
        names = ", ".join([*hosts, "localhost"])
        click.echo(f"{authority.certificate_path(node)}, {authority.key_path(node)}: for {node} at {names}")
    click.echo(f"The keys are not encrypted. Certificates of nodes expire in {NODE_DAYS} days: run this again before.")


def parse_node(text: str, source: str) -> tuple[str, list[str]]:
    """Parse NODE=HOST[,HOST] into the node's name and its hosts. `source` names the option in error messages."""
    name, equals, hosts = text.partition("=")
    host_list = [host.strip().strip("[]") for host in hosts.split(",") if host.strip()]
    if not equals or not host_list:
        raise click.UsageError(f"{source} takes NODE=HOST, such as n1=10.0.0.1, not {text!r}")
    if not all(_HOST.fullmatch(host) or addresses.is_ip(host) for host in host_list):
        raise click.UsageError(f"{source} takes host names and IP addresses without a port, not {hosts!r}")
    if name.lower() == "ca":
        raise click.UsageError(f"{name}.crt and {name}.key are the files of the CA: give the node another name")
    return config_sources.parse_setting("node_id", name, source), host_list
