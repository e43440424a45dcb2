"""The certificates, the cluster's secret and the first token, read from the files that the settings name.

They are read once at the start. Certificates are read again whenever they change.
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
    #: None if the API has no certificate.
    api: Certificates | None
    peers: Certificates | None
    #: None: every program that reaches the peers' port can act as a peer.
    peer: PeerSecurity | None
    first_token: CreateToken | None

    @property
    def certificate_sets(self) -> list[Certificates]:
        return [certificates for certificates in (self.api, self.peers) if certificates is not None]


def load(config: Config) -> Security:
    """Raises Fatal(CONFIG)."""
    try:
        api, peers = _load_certificates(config)
        peer = _peer_security(config.peer_secret_file, peers)
        return Security(api, peers, peer, read(Path(config.first_token_file)) if config.first_token_file else None)
    except UnusableFile as error:
        raise Fatal(Exit.CONFIG, str(error)) from error


def _load_certificates(config: Config) -> tuple[Certificates | None, Certificates | None]:
    if not (config.api_tls_cert or config.peer_tls_cert):
        return None, None
    from raftq.node.certificates import Certificates, TlsFiles  # importing it takes 0.1 seconds

    api = TlsFiles("api", _path(config.api_tls_cert), _path(config.api_tls_key), None)
    peer = TlsFiles("peer", _path(config.peer_tls_cert), _path(config.peer_tls_key), _path(config.peer_tls_ca))
    return (
        Certificates(api, mutual=False) if api.cert else None,
        Certificates(peer, mutual=True) if peer.cert else None,
    )


def _peer_security(secret: str, peers: Certificates | None) -> PeerSecurity | None:
    """Raises Unusable."""
    if not secret:
        return None if peers is None else PeerSecurity(tls=peers)
    file, setting = Path(secret), "peer_secret_file"
    # The first release of raftq treated a byte-order mark as part of the secret.
    return PeerSecurity(
        secret_file.read_secret(file, setting), peers, alternate=secret_file.read(file, setting).strip()
    )


def _path(file: str) -> Path | None:
    return Path(file) if file else None
