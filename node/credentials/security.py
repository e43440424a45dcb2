"""Loads a node's credentials from the files named in its settings: TLS certificates, the cluster's shared secret and
the first token.

The files are read at startup, where an unusable file is fatal. A running node reloads each of them when it changes.
"""

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftq.node.credentials.cluster_secrets import SecretWatcher
from raftq.node.credentials.first_token import read
from raftq.node.credentials.secret_file import UnusableFile
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings.config import Config
from raftq.queues.commands import CreateToken
from raftq.replication.network.security import PeerSecurity

if TYPE_CHECKING:
    from raftq.node.credentials.certificates import Certificates


class Security(NamedTuple):
    #: Certificates of the HTTP API, or None if it serves plain HTTP.
    api: Certificates | None
    peers: Certificates | None
    #: Authentication between peers. If None, any program that reaches the peer port can act as a peer.
    peer: PeerSecurity | None
    first_token: CreateToken | None
    secrets: SecretWatcher | None = None

    @property
    def certificate_sets(self) -> list[Certificates]:
        return [certificates for certificates in (self.api, self.peers) if certificates is not None]


def load(config: Config) -> Security:
    """Read all credential files that the settings name. Raises Fatal(CONFIG)."""
    try:
        api, peers = _load_certificates(config)
        secrets = SecretWatcher(Path(config.peer_secret_file), peers) if config.peer_secret_file else None
        peer = secrets.peer if secrets else None
        if not secrets and peers:
            peer = PeerSecurity(tls=peers)
        first_token = read(Path(config.first_token_file)) if config.first_token_file else None
        return Security(api, peers, peer, first_token, secrets)
    except UnusableFile as error:
        raise Fatal(Exit.CONFIG, str(error)) from error


def _load_certificates(config: Config) -> tuple[Certificates | None, Certificates | None]:
    if not (config.api_tls_cert or config.peer_tls_cert):
        return None, None
    from raftq.node.credentials.certificates import (  # imported lazily: the import takes 0.1 seconds
        Certificates,
        TlsFiles,
    )

    api = TlsFiles("api", _path(config.api_tls_cert), _path(config.api_tls_key), None)
    peer = TlsFiles("peer", _path(config.peer_tls_cert), _path(config.peer_tls_key), _path(config.peer_tls_ca))
    return (
        Certificates(api, mutual=False) if api.cert else None,
        Certificates(peer, mutual=True) if peer.cert else None,
    )


def _path(file: str) -> Path | None:
    return Path(file) if file else None
