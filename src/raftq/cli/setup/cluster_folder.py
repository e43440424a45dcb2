"""The set-up folder on the operator's computer: the cluster's CA, secret and first token, and a folder for each node.

There is no separate list of nodes. The settings in the node folders describe the cluster, so an operator may edit them.
Existing settings are rewritten only after a recovery. A node that the cluster has yet to add has a file `joining.json`,
which tells it from a node that the cluster has removed.
"""

import shlex
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from cryptography import x509

from raftq.cli.access.tls import parse_host
from raftq.cli.setup import client_env, node_folder
from raftq.cli.setup.node_folder import BACKUP_TOKEN, CA, FIRST_TOKEN, RECORD, SECRET, SETTINGS, UNIT, Network, NewNode
from raftq.common import text_files
from raftq.node import bootstrap_record
from raftq.node.credentials import first_token, secret_file
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.local_credentials import new_secret
from raftq.node.settings import addresses, config_file, config_sources
from raftq.node.settings.config import Config

CA_KEY = "ca.key"
#: Lists the names that are in the certificates of all nodes, one in each line.
TLS_NAMES = "tls-names"
CHANGE_CA = 'follow "Change the certificate authority" in docs/operating/security.md'

_JOINING = "joining.json"
#: This file exists in the folder of a member that was a standby when the folder was last updated.
_STANDBY = "standby"
#: The files of the set-up folder of which each node has a copy.
_SHARED = (CA, SECRET, FIRST_TOKEN, BACKUP_TOKEN)


class Joining(msgspec.Struct, frozen=True):
    """How a node is to be added to the cluster."""

    standby: bool = False
    replaces: str | None = None


def create(path: Path, cluster_id: str, nodes: Sequence[NewNode], network: Network, tls_names: Sequence[str]) -> None:
    """Create the set-up folder, either completely or not at all. Raises Fatal and OSError."""
    if path.exists():
        advice = "raftq setup add adds a node to it" if (path / client_env.NAME).exists() else "choose another name"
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
        secret_file.write(staged / client_env.NAME, client_env.text(urls, path.absolute() / CA, token).encode())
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
        #: The nodes that the cluster has yet to add.
        self.joining = {name: _read_joining(file) for name in self.nodes if (file := path / name / _JOINING).exists()}

    @property
    def argument(self) -> str:
        """The path as it must be typed in a shell."""
        return shlex.quote(str(self.path))

    @property
    def can_sign(self) -> bool:
        """False if the operator uses another CA, and has deleted the key of this one."""
        return (self.path / CA_KEY).exists()

    def network(self) -> Network:
        """Return the ports and the address family of the existing nodes."""
        config = next(iter(self.nodes.values()))
        api_port, peer_port = (addresses.split(address)[1] for address in (config.api_listen, config.peer_listen))
        return Network(api_port, peer_port, ipv6=config.peer_listen.startswith("["))

    def host(self, node: str) -> str:
        """Return the host to which ssh logs in."""
        return node_folder.hosts(self.nodes[node])[0]

    def urls(self, node: str) -> list[str]:
        """Return the URLs of a node. If it shares all of them, as behind a reverse proxy, its own port comes first."""
        urls = self.nodes[node].public_url.split(",")
        if not shared_urls(other.public_url for other in self.nodes.values()).issuperset(urls):
            return urls
        return [self.direct_url(node), *urls]

    def direct_url(self, node: str) -> str:
        """Return the URL of the node's own port."""
        config = self.nodes[node]
        scheme = "https" if config.api_tls_cert else "http"
        port = addresses.split(config.api_listen)[1]
        return f"{scheme}://{node_folder.host_and_port(self.host(node), port)}"

    def has_run(self) -> bool:
        """Return whether the folder's cluster is known to exist."""
        return any(self.cluster_id() in bootstrap_record.read(self.path / name / RECORD) for name in self.nodes)

    def certificate_path(self, node: str) -> Path:
        return self.path / node / node_folder.certificate_name(node)

    def signing_ca(self) -> x509.Certificate | None:
        return self._authority().own_certificate if self.can_sign else None

    def add(self, nodes: Sequence[NewNode], network: Network, joining: Joining) -> Path | None:
        """Write the folders of nodes that join the cluster. Return the new path of the replaced node's folder."""
        replaces = joining.replaces
        cluster_id = self.cluster_id()
        others = {name: config for name, config in self.nodes.items() if name != replaces}
        if replaces is not None and replaces not in self.nodes:
            raise Fatal(Exit.USAGE, f"{self.path} has no node {replaces}: its nodes are {', '.join(self.nodes)}")
        if not others:
            line = f"{replaces} is the only node: add {nodes[0].name} without --replace, then remove it"
            raise Fatal(Exit.USAGE, line)
        nodes = [_without_hosts(node, _tls_names(self.path)) for node in nodes]
        _check_new_nodes(nodes, others)
        for node in nodes:
            if node.name != replaces:
                self._require_no_folder(node.name)
        if replaces is not None and (earlier := self.joining.get(replaces)) is not None:
            # This corrects a node that may not have joined, for example because its address was mistyped.
            joining = Joining(joining.standby or earlier.standby, earlier.replaces or replaces)
        elif replaces is not None and self.is_standby(replaces):  # the cluster may lose that member before the join
            joining = Joining(True, replaces)
        members = {name: config.public_peer_address for name, config in others.items()}
        env_file = self.path / client_env.NAME
        moved = None
        shared = shared_urls(config.public_url for config in self.nodes.values())
        removed = set(self.urls(replaces)) - shared if replaces else set()
        for node in nodes:
            with self._new_node(node, network, cluster_id, members) as staged:
                secret_file.write(staged / _JOINING, msgspec.json.encode(joining))
                urls = [*(url for url in client_env.urls(env_file) if url not in removed), network.api_urls(node)[0]]
                client_env.set_value(env_file, "RAFTQ_URL", ",".join(dict.fromkeys(urls)))
                moved = self.move_aside(replaces, "replaced") if replaces else None
            self.joining[node.name] = joining
        return moved

    def adopt(self, node: NewNode, network: Network, cluster_id: str, members: Mapping[str, str]) -> None:
        """Write the folder of a node that is a member already."""
        _check_new_nodes([node], {})
        self._require_no_folder(node.name)
        others = {name: address for name, address in members.items() if name != node.name}
        with self._new_node(node, network, cluster_id, others):
            pass

    def set_cluster(self, node: str, cluster_id: str, members: Mapping[str, str]) -> None:
        """Change the settings of a node for the cluster that a recovery has created."""
        file = self.path / node / SETTINGS
        address = self.nodes[node].public_peer_address
        others = {name: other for name, other in members.items() if name != node}
        text = config_file.with_cluster(
            config_file.read_toml_text(file), cluster_id, address, others or {node: address}, join=bool(others)
        )
        secret_file.replace(file, text.encode())
        self.nodes[node] = node_folder.load_settings(file.parent)

    def mark_joined(self, node: str) -> None:
        (self.path / node / _JOINING).unlink(missing_ok=True)
        self.joining.pop(node, None)

    def is_standby(self, node: str) -> bool:
        return (self.path / node / _STANDBY).exists()

    def set_standby(self, node: str, is_standby: bool) -> None:
        if is_standby:
            secret_file.replace(self.path / node / _STANDBY, b"")
        else:
            (self.path / node / _STANDBY).unlink(missing_ok=True)

    def copy_shared_files(self, node: str) -> None:
        _copy_shared_files(self.path, self.path / node)

    def files_of(self, node: str) -> dict[str, bytes]:
        """Return the content of the files that a node's machine needs, by name."""
        own = (SETTINGS, UNIT, RECORD, node_folder.certificate_name(node), node_folder.key_name(node))
        files = [*(self.path / node / name for name in own), *(self.path / name for name in _SHARED)]
        return {
            file.name: file.read_bytes() for file in files if file.name not in (RECORD, BACKUP_TOKEN) or file.exists()
        }

    def unused_path(self, node: str, suffix: str) -> Path:
        number = 1
        target = self.path / f"{node}.{suffix}"
        while target.exists():
            number += 1
            target = self.path / f"{node}.{suffix}.{number}"
        return target

    def move_aside(self, node: str, suffix: str) -> Path:
        target = (self.path / node).rename(self.unused_path(node, suffix))
        del self.nodes[node]
        self.joining.pop(node, None)
        return target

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

    def _require_no_folder(self, node: str) -> None:
        if (self.path / node).exists():
            raise Fatal(
                Exit.FILE_REFUSED, f"{self.path / node} already exists, but is not the folder of {node}: move it"
            )

    @contextmanager
    def _new_node(self, node: NewNode, network: Network, cluster_id: str, members: Mapping[str, str]) -> Iterator[Path]:
        """Yield the complete folder of a node under a temporary name."""
        settings = node_folder.settings_text(
            cluster_id, node, network, members, self._shared_settings(), list(self.nodes.values())
        )
        authority = self._authority() if self.can_sign else None
        with _new_folder(self.path / node.name) as staged:
            _write_node(self.path, staged, settings, authority)
            bootstrap_record.add(staged / RECORD, cluster_id)
            yield staged
        self.nodes[node.name] = node_folder.load_settings(self.path / node.name)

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

    def cluster_id(self) -> str:
        ids = {config.cluster_id for config in self.nodes.values()}
        if len(ids) > 1:
            listed = ", ".join(f"{name} has {config.cluster_id}" for name, config in self.nodes.items())
            line = f"the nodes in {self.path} differ in cluster_id ({listed})"
            advice = f"run raftq setup sync {self.argument} --from NODE, or delete the folders of former members"
            raise Fatal(Exit.CONFIG, f"{line}: {advice}")
        return ids.pop()

    def _shared_settings(self) -> dict[str, Any]:
        first, *others = (config_file.read(self.path / name / SETTINGS, config_sources.FIELDS) for name in self.nodes)
        return {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}


def shared_urls(api_urls: Iterable[str]) -> set[str]:
    """Return the URLs that occur in the `api_url` of several nodes, and so may lead to any of these nodes."""
    counts = Counter(url for urls in api_urls for url in set(urls.split(",")))
    return {url for url, count in counts.items() if url and count > 1}


def _read_joining(file: Path) -> Joining:
    try:
        return msgspec.json.decode(file.read_bytes(), type=Joining)
    except msgspec.DecodeError as error:
        raise Fatal(
            Exit.FILE_REFUSED, f"{file} is damaged: delete the node's folder, and add the node again"
        ) from error


def _check_new_nodes(nodes: Sequence[NewNode], existing: Mapping[str, Config]) -> None:
    """Raise Fatal(USAGE) if a name cannot be a folder, or if two nodes share a name or machine, or cannot connect."""
    names = {name.lower() for name in existing}
    node_by_host = {host: name for name, config in existing.items() for host in node_folder.hosts(config)}
    for node in nodes:
        if node.name.lower() in (*_SHARED, CA_KEY, client_env.NAME, TLS_NAMES) or node.name[0] in ".-":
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
    _copy_shared_files(cluster, folder)
    if authority is not None:
        key, certificate = authority.sign(config.node_id, [*node_folder.hosts(config), *_tls_names(cluster)])
        secret_file.replace(folder / node_folder.key_name(config.node_id), key)
        secret_file.replace(folder / node_folder.certificate_name(config.node_id), certificate)


def _copy_shared_files(cluster: Path, folder: Path) -> None:
    for name in _SHARED:
        if name != BACKUP_TOKEN or (cluster / name).exists():
            secret_file.replace(folder / name, (cluster / name).read_bytes())
