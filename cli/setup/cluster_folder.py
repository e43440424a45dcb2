"""The set-up folder on the operator's computer: the cluster's CA, secret and first token, and a folder for each node.

There is no separate list of nodes. The settings in the node folders describe the cluster, so an operator may edit them,
and delete the folder of a removed node. Existing settings are never rewritten.
"""

from __future__ import annotations

import re
import shlex
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from raftq import text_files
from raftq.cli.setup import node_folder
from raftq.cli.setup.node_folder import CA, FIRST_TOKEN, RECORD, SECRET, SETTINGS, UNIT, Network, NewNode
from raftq.cli.tls import parse_host
from raftq.node import addresses, bootstrap_record, config_file, config_sources, first_token, secret_file
from raftq.node.certificate_authority import CertificateAuthority
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local_credentials import new_secret

CA_KEY = "ca.key"
CLIENT_ENV = "client.env"
#: Lists the names that are in the certificates of all nodes, one in each line.
TLS_NAMES = "tls-names"
CHANGE_CA = 'follow "Change the certificate authority" in docs/security.md'

_URL_LINE = re.compile(r"^((?:export )?RAFTQ_URL=)(\S*)", re.MULTILINE)


def create(path: Path, cluster_id: str, nodes: Sequence[NewNode], network: Network, tls_names: Sequence[str]) -> None:
    """Create the set-up folder, either completely or not at all. Raises Fatal and OSError."""
    if path.exists():
        advice = "raftq setup add adds a node to it" if (path / CLIENT_ENV).exists() else "choose another name"
        raise Fatal(Exit.FILE_REFUSED, f"{path} already exists and is not replaced: {advice}")
    appended = Counter(host for node in nodes for host in node.hosts[1:])
    tls_names = [*tls_names, *(host for host, count in appended.items() if count > 1)]
    nodes = [_without_hosts(node, tls_names) for node in nodes]
    _check_new_nodes(nodes, {})
    token, first_token_content = first_token.generate()
    members = {node.name: network.peer_address(node) for node in nodes}
    urls = [network.api_urls(node)[0] for node in nodes]
    path.parent.mkdir(parents=True, exist_ok=True)
    with _new_folder(path) as staged:
        authority = CertificateAuthority(staged, f"raftq cluster {cluster_id}")
        secret_file.write(staged / SECRET, new_secret())
        secret_file.write(staged / FIRST_TOKEN, first_token_content)
        secret_file.write(staged / CLIENT_ENV, _client_env(urls, path.absolute() / CA, token).encode())
        secret_file.write(staged / ".gitignore", b"# This folder contains secrets.\n*\n")
        _add_tls_names(staged, tls_names)
        for node in nodes:
            (staged / node.name).mkdir(mode=0o700)
            settings = node_folder.settings_text(cluster_id, node, network, members, {})
            _write_node(staged, staged / node.name, settings, authority)


class ClusterFolder:
    """An existing set-up folder. The methods raise Fatal and OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if not (path / SECRET).exists() or (path / SETTINGS).exists():
            raise Fatal(Exit.USAGE, f"{path} is not a set-up folder: name the folder that raftq setup create wrote")
        #: The settings of each node. A folder that is not named like its node, such as n1.old, is ignored.
        self.nodes: dict[str, Config] = {
            file.parent.name: config
            for file in sorted(path.glob(f"*/{SETTINGS}"))
            if (config := node_folder.load_settings(file.parent)).node_id == file.parent.name
        }
        if not self.nodes:
            raise Fatal(Exit.CONFIG, f"{path} has no node folder: copy a node's {SETTINGS} into {path}/NODE/")

    @property
    def can_sign(self) -> bool:
        """False if the operator uses another CA, and has deleted the key of this one."""
        return (self.path / CA_KEY).exists()

    def network(self) -> Network:
        """Return the ports and the address family of the existing nodes."""
        config = next(iter(self.nodes.values()))
        api_port, peer_port = (addresses.split(address)[1] for address in (config.api_listen, config.peer_listen))
        return Network(api_port, peer_port, ipv6=config.peer_listen.startswith("["))

    def add(self, node: NewNode, network: Network, *, standby: bool, replaces: str | None) -> Path | None:
        """Write the folder of a node that joins the cluster. Return the new path of the replaced node's folder."""
        others = {name: config for name, config in self.nodes.items() if name != replaces}
        if replaces is not None and replaces not in self.nodes:
            raise Fatal(Exit.USAGE, f"{self.path} has no node {replaces}: its nodes are {', '.join(self.nodes)}")
        if not others:
            raise Fatal(Exit.USAGE, f"{replaces} is the only node: add {node.name} without --replace, then remove it")
        node = _without_hosts(node, _tls_names(self.path))
        _check_new_nodes([node], others)
        if node.name != replaces and (self.path / node.name).exists():
            raise Fatal(Exit.FILE_REFUSED, f"{self.path / node.name} already exists: move it, or choose another name")
        members = {name: config.public_peer_address for name, config in others.items()}
        settings = node_folder.settings_text(self._cluster_id(), node, network, members, self._shared_settings())
        authority = self._authority() if self.can_sign else None
        with _new_folder(self.path / node.name) as staged:
            _write_node(self.path, staged, settings, authority)
            removed = self.nodes[replaces].public_url.split(",") if replaces else []
            self._update_client_urls(removed, [] if standby else network.api_urls(node)[:1])
            return self._move_aside(replaces) if replaces else None

    def renew(self, tls_names: Sequence[str]) -> datetime:
        """Give each node a new key and certificate, and the current secret. Return the time when the CA expires."""
        if not self.can_sign:
            line = f"{self.path / CA_KEY} is missing: restore it, or put certificates of your own CA into the folders"
            raise Fatal(Exit.FILE_REFUSED, line)
        authority = self._authority()
        _add_tls_names(self.path, tls_names)
        for name, config in self.nodes.items():
            _complete_node(self.path, self.path / name, config, authority)
        return authority.expires

    def _authority(self) -> CertificateAuthority:
        if not (self.path / CA).exists():  # `CertificateAuthority` would create a new CA
            raise Fatal(Exit.FILE_REFUSED, f"{self.path / CA} is missing: copy it from the folder of a node")
        try:
            authority = CertificateAuthority(self.path)
        except (ValueError, TypeError) as error:  # TypeError: the key has a passphrase
            raise Fatal(Exit.FILE_REFUSED, f"cannot sign with {self.path / CA_KEY}: {error}") from error
        if authority.expires < datetime.now(UTC):
            line = f"the CA in {self.path / CA} expired on {authority.expires:%Y-%m-%d}: {CHANGE_CA}"
            raise Fatal(Exit.FILE_REFUSED, line)
        return authority

    def _cluster_id(self) -> str:
        ids = {config.cluster_id for config in self.nodes.values()}
        if len(ids) > 1:
            listed = ", ".join(f"{name} has {config.cluster_id}" for name, config in self.nodes.items())
            line = f"the nodes in {self.path} differ in cluster_id ({listed}): delete the folders of former members"
            raise Fatal(Exit.CONFIG, line)
        return ids.pop()

    def _shared_settings(self) -> dict[str, Any]:
        first, *others = (config_file.read(self.path / name / SETTINGS, config_sources.FIELDS) for name in self.nodes)
        return {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}

    def _update_client_urls(self, removed: Sequence[str], added: Sequence[str]) -> None:
        def update(line: re.Match[str]) -> str:
            urls = [url for url in line[2].strip("'\"").split(",") if url]
            kept = [url for url in urls if url not in removed]
            if removed and kept == urls:  # the replaced node is a standby, and so is its successor
                return line[0]
            return line[1] + shlex.quote(",".join(dict.fromkeys([*kept, *added])))

        if (file := self.path / CLIENT_ENV).exists():
            secret_file.replace(file, _URL_LINE.sub(update, text_files.read(file)).encode())

    def _move_aside(self, node: str) -> Path:
        target = self.path / f"{node}.replaced"
        while target.exists():
            target = target.with_name(f"{target.name}.replaced")
        return (self.path / node).rename(target)


def _check_new_nodes(nodes: Sequence[NewNode], existing: Mapping[str, Config]) -> None:
    """Raise Fatal(USAGE) if a name cannot be a folder, or if two nodes share a name or machine, or cannot connect."""
    names = {name.lower() for name in existing}
    node_by_host = {host: name for name, config in existing.items() for host in node_folder.hosts(config)}
    for node in nodes:
        if node.name.lower() in (SECRET, FIRST_TOKEN, CA, CA_KEY, CLIENT_ENV, TLS_NAMES) or node.name[0] in ".-":
            raise Fatal(Exit.USAGE, f"{node.name} cannot be the name of a node's folder: give the node another name")
        if node.name.lower() in names:
            advice = f", or add --replace {node.name}" if existing else ""
            raise Fatal(Exit.USAGE, f"there is already a node {node.name}: give each node another name{advice}")
        names.add(node.name.lower())
        for host in node.hosts:
            if (other := node_by_host.setdefault(host.lower(), node.name)) != node.name:
                line = f"{other} and {node.name} are both at {host}: give each node a machine of its own"
                advice = "raftq up runs a cluster on one machine"
                if host != node.hosts[0]:
                    advice = f"If all nodes share that name, leave it out, and use raftq setup renew --tls-name {host}"
                raise Fatal(Exit.USAGE, f"{line}. {advice}")
    peers = {name: node_folder.hosts(config)[0] for name, config in existing.items()}
    peers |= {node.name: node.hosts[0] for node in nodes}
    local = [name for name, host in peers.items() if addresses.is_loopback(node_folder.host_and_port(host, 1))]
    if 0 < len(local) < len(peers):
        line = f"other machines cannot reach {local[0]} at {peers[local[0]]}: give its host name or IP address"
        raise Fatal(Exit.USAGE, line)


def _without_hosts(node: NewNode, shared: Sequence[str]) -> NewNode:
    """Remove shared names from a node's appended hosts: a redirect to such a name may reach any node."""
    return NewNode(node.name, [node.hosts[0], *(host for host in node.hosts[1:] if host not in shared)])


def _tls_names(cluster: Path) -> list[str]:
    file = cluster / TLS_NAMES
    lines = text_files.read(file).splitlines() if file.exists() else []
    return [parse_host(name, str(file)) for line in lines for name in line.partition("#")[0].split()]


def _add_tls_names(cluster: Path, names: Sequence[str]) -> None:
    if names:
        lines = (f"{name}\n" for name in dict.fromkeys([*_tls_names(cluster), *names]))
        secret_file.replace(cluster / TLS_NAMES, "".join(lines).encode())


@contextmanager
def _new_folder(path: Path) -> Iterator[Path]:
    """Yield a private temporary folder, and rename it to `path` if the `with` block succeeds."""
    staged = Path(tempfile.mkdtemp(prefix=f".{path.name}.", dir=path.parent))
    try:
        yield staged
        staged.rename(path)
    finally:
        shutil.rmtree(staged, ignore_errors=True)


def _write_node(cluster: Path, folder: Path, settings: str, authority: CertificateAuthority | None) -> None:
    secret_file.write(folder / SETTINGS, settings.encode())
    _complete_node(cluster, folder, node_folder.load_settings(folder), authority)


def _complete_node(cluster: Path, folder: Path, config: Config, authority: CertificateAuthority | None) -> None:
    """Write all files of a node folder except its settings. The operator may have edited the unit."""
    if not (folder / UNIT).exists():
        secret_file.write(folder / UNIT, node_folder.UNIT_TEXT.encode())
    if not (folder / RECORD).exists():
        secret_file.write(folder / RECORD, bootstrap_record.HEADER.encode())
    for name in (CA, SECRET, FIRST_TOKEN):
        secret_file.replace(folder / name, (cluster / name).read_bytes())
    if authority is not None:
        key, certificate = authority.sign(config.node_id, [*node_folder.hosts(config), *_tls_names(cluster)])
        secret_file.replace(folder / node_folder.key_name(config.node_id), key)
        secret_file.replace(folder / node_folder.certificate_name(config.node_id), certificate)


def _client_env(urls: Sequence[str], ca: Path, token: str) -> str:
    return (
        f"export RAFTQ_URL={shlex.quote(','.join(urls))}\n"
        f"export RAFTQ_CA={shlex.quote(str(ca))}\n"
        "# The first token has all rights. Give each program a token of its own: raftq tokens create\n"
        f"export RAFTQ_TOKEN={token}\n"
    )
