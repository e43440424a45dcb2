"""The command `raftq tls dev`: creates a CA and node certificates for tests."""

import ipaddress
import re
from contextlib import suppress
from pathlib import Path

import click

from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.option_types import FOLDER
from raftq.cli.common.output import echo
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses, config_sources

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
    from raftq.node.credentials.certificate_authority import NODE_DAYS, CertificateAuthority

    try:
        authority = CertificateAuthority(folder)
        for node, hosts in node_hosts:
            authority.issue(node, hosts)
    except (OSError, ValueError) as error:
        raise Fatal(Exit.FILE_REFUSED, f"cannot make certificates in {folder}: {error}") from error
    echo(f"{authority.certificate}: certificate of the CA, for all nodes and clients")
    echo(f"{folder / 'ca.key'}: private key of the CA. Do not copy it")
    for node, hosts in node_hosts:
        names = ", ".join([*hosts, "localhost"])
        echo(f"{authority.certificate_path(node)}, {authority.key_path(node)}: for {node} at {names}")
    echo(f"The keys are not encrypted. Certificates of nodes expire in {NODE_DAYS} days: run this again before.")


def parse_node(text: str, source: str) -> tuple[str, list[str]]:
    """Parse NODE=HOST[,HOST] into the node's name and its hosts. `source` names the option in error messages."""
    name, equals, hosts = (part.strip() for part in text.partition("="))
    host_list = [host for host in hosts.split(",") if host.strip()]
    if not equals or not host_list:
        raise click.UsageError(f"{source} takes NODE=HOST without spaces, such as n1=10.0.0.1, not {text!r}")
    if "=" in hosts:
        separator = " --node " if source == "--node" else " "
        separated = separator.join(re.split(r"[,;\s]+(?=[^,;\s]+=)", text.strip()))
        raise click.UsageError(f"{source} takes each node as an argument of its own, as in: {separated}")
    if name.lower() == "ca":
        raise click.UsageError(f"{name}.crt and {name}.key are the files of the CA: give the node another name")
    parsed = [parse_host(host, source) for host in host_list]
    return config_sources.parse_setting("node_id", name, source), list(dict.fromkeys(parsed))


def parse_host(text: str, source: str) -> str:
    """Return a host name or IP address in the form that clients compare with a certificate."""
    host = text.strip().removeprefix("[").removesuffix("]")
    if addresses.is_ip(host) and "%" not in host:
        return str(ipaddress.ip_address(host))
    with suppress(UnicodeError):
        host = host.removesuffix(".").encode("idna").decode().lower()
    if not _HOST.fullmatch(host):
        raise click.UsageError(f"{source} takes host names and IP addresses{_explain_invalid_host(text.strip())}")
    return host


def _explain_invalid_host(text: str) -> str:
    """Return the end of an error message: what `text` has besides a host, and what to write instead."""
    if "://" in text:
        host = re.sub(r".*://(?:[^/]*@)?(\[[^]]*\]|[^:/]*).*", r"\1", text)
        return f", not URLs: write {host} instead of {text}"
    if "@" in text:
        user, _, host = text.rpartition("@")
        return f" without a user name: write {host}, and set `User {user}` for it in ~/.ssh/config"
    if match := re.fullmatch(r"(.+)/\d+", text):
        return f" without a prefix length: write {match[1]} instead of {text}"
    if "%" in text and ":" in text:
        return f" without a zone, which differs between machines: use an address that is not link-local, not {text}"
    if match := re.fullmatch(r"(\[.*\]|[^:]+):\d*", text):
        return f" without a port: write {match[1]} instead of {text}"
    if text.count(":") > 1:
        return f", and {text} is not a valid IPv6 address"
    if wrong := re.search(r"[^\w.-]", text):
        return f", which cannot contain {wrong[0]!r}: correct {text!r}"
    return f", and {text!r} is neither"
