"""Loads a node's credentials from the files named in its settings: TLS certificates, the cluster's shared secret and
the first token.

The files are read once at startup. Only certificates are reloaded when they change.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftq.node import secret_file
from raftq.node.config import Config
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.first_token import read
from raftq.node.secret_file import UnusableFile
from raftq.queues.commands import CreateToken
from raftq.replication.network.security import PeerSecurity

if TYPE_CHECKING:
    from raftq.node.certificates import Certificates


class Security(NamedTuple):
    #: Certificates of the HTTP API, or None if it serves plain HTTP.
    api: Certificates | None
    peers: Certificates | None
    #: Authentication between peers. If None, any program that reaches the peer port can act as a peer.
    peer: PeerSecurity | None
    first_token: CreateToken | None

    @property
    def certificate_sets(self) -> list[Certificates]:
        return [certificates for certificates in (self.api, self.peers) if certificates is not None]


def load(config: Config) -> Security:
    """Read all credential files that the settings name. Raises Fatal(CONFIG)."""
    try:
        api, peers = _load_certificates(config)
        peer = _peer_security(config.peer_secret_file, peers)
        return Security(api, peers, peer, read(Path(config.first_token_file)) if config.first_token_file else None)
    except UnusableFile as error:
        raise Fatal(Exit.CONFIG, str(error)) from error


def _load_certificates(config: Config) -> tuple[Certificates | None, Certificates | None]:
    if not (config.api_tls_cert or config.peer_tls_cert):
        return None, None
    from raftq.node.certificates import Certificates, TlsFiles  # imported lazily: the import takes 0.1 seconds

    api = TlsFiles("api", _path(config.api_tls_cert), _path(config.api_tls_key), None)
    peer = TlsFiles("peer", _path(config.peer_tls_cert), _path(config.peer_tls_key), _path(config.peer_tls_ca))
    return (
        Certificates(api, mutual=False) if api.cert else None,
        Certificates(peer, mutual=True) if peer.cert else None,
    )


def _peer_security(secret: str, peers: Certificates | None) -> PeerSecurity | None:
    """Return the peer authentication for the secret file and certificates, or None if there is neither.

    Raises UnusableFile.
    """
    if not secret:
        return None if peers is None else PeerSecurity(tls=peers)
    file, setting = Path(secret), "peer_secret_file"
    # The first release of raftq treated a byte-order mark as part of the secret. To stay compatible with such peers,
    # also accept the file's content with the byte-order mark (`alternate`).
    return PeerSecurity(
        secret_file.read_secret(file, setting), peers, alternate=secret_file.read(file, setting).strip()
    )


def _path(file: str) -> Path | None:
    return Path(file) if file else None
