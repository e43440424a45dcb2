"""The checks of `raftq doctor` that connect to a node's certificates in memory, as a client and as a peer would."""

import ssl
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from raftq.common.tls_trust import create_context, extension_hint, handshake_failure_reason
from raftq.node.credentials.certificates import Certificates, handshake_in_memory
from raftq.node.credentials.security import Security
from raftq.node.settings.config import Config
from raftq.replication.network.security import check_certificate_name

_WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - not bound here


def problems(config: Config, security: Security, client_ca: Path | None) -> Iterator[str]:
    """Yield why clients or peers would refuse this node. `client_ca` is the clients' CA file, if it is known.

    Raises ValueError if that file is unusable.
    """
    if security.api is not None:
        yield from _client_problems(config, security.api, client_ca)
    if security.peers is not None:
        yield from _peer_problems(config, security.peers)


def _client_problems(config: Config, api: Certificates, client_ca: Path | None) -> Iterator[str]:
    # Without a CA file, clients may have the CA of the nodes, as after `raftq setup`, or the system's certificates.
    cas: list[Path | None]
    if client_ca:
        cas = [client_ca]
    elif config.peer_tls_ca:
        cas = [Path(config.peer_tls_ca), None]
    else:
        cas = [None]
    errors = [_refusal(api, create_context(ca), None) for ca in cas]
    if all(errors):
        trusted = cas[0] or "the system's CAs"
        advice = "" if client_ca else ". If your clients have another CA file, name it with --ca"
        yield f"a client that trusts {trusted} refuses {config.api_tls_cert}: {errors[0]}{advice}"
    # Trust the certificate itself, so that its names are checked even if its CA is unknown here.
    for url in map(urlsplit, config.public_url.split(",")):
        if url.scheme == "https" and url.hostname not in _WILDCARDS:
            error = _refusal(api, create_context(config.api_tls_cert), url.hostname)
            if error is not None and "is not valid for" in error:
                yield f"a client of {url.geturl()} refuses {config.api_tls_cert}: {error}"


def _refusal(api: Certificates, client: ssl.SSLContext, host: str | None) -> str | None:
    client.check_hostname = host is not None
    try:
        handshake_in_memory(api.server_context(), client, host)
    except ssl.SSLError as error:
        return ": ".join(filter(None, [handshake_failure_reason(error), extension_hint(error)]))
    return None


def _peer_problems(config: Config, peers: Certificates) -> Iterator[str]:
    try:
        connection = handshake_in_memory(peers.server_context(), peers.client_context())
    except ssl.SSLError as error:
        reason = handshake_failure_reason(error)
        yield f"a node that trusts {config.peer_tls_ca} refuses {config.peer_tls_cert}: {reason}"
        return
    if (refusal := check_certificate_name(connection.getpeercert() or {}, config.node_id)) is not None:
        yield f"other nodes refuse {config.peer_tls_cert}: {refusal.reason}"
