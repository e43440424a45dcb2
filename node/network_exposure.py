"""Checks that a node which is reachable from the network has authentication configured.

Every user of a machine can reach its loopback address. A node that listens on any other address must authenticate its
peers and its clients. Otherwise it refuses to start, unless `insecure` is set.
"""

import ipaddress
import socket

from raftq.node import listen_sockets
from raftq.node.settings import addresses
from raftq.node.settings.config import Config


def refusal_reason(config: Config) -> str | None:
    """Return why the node must not start and how to fix that, or None.

    Raises Fatal if a listen address cannot be resolved.
    """
    missing = _missing_protections(config)
    if config.insecure or not missing:
        return None
    exposed_address = _first_exposed_address(config)
    if exposed_address is None:
        return None
    return (
        f"{exposed_address} can be reached from other machines, and this node has no {' and no '.join(missing)}: "
        f"{'; '.join(missing.values())}; or listen on 127.0.0.1; or --insecure if strangers may have full access"
    )


def warnings(config: Config) -> list[str]:
    """Return warnings about missing authentication or encryption, if the node is reachable from the network."""
    exposed_address = _first_exposed_address(config)
    if exposed_address is None:
        return []
    problems = []
    if missing := _missing_protections(config):
        problems.append(
            f"insecure: {exposed_address} can be reached from other machines, with no {' and no '.join(missing)}"
        )
    if "http://" in config.public_url:
        problems.append(
            "clients speak plain HTTP: tokens and messages can be read on the network, and tokens can be stolen;"
            " set api_tls_cert and api_tls_key"
        )
    if not config.peer_tls_cert:
        problems.append("nodes speak without TLS: messages can be read on the network; set peer_tls_cert, _key and _ca")
    return problems


def _missing_protections(config: Config) -> dict[str, str]:
    """Return the missing kinds of authentication (cluster secret, tokens), each with instructions for setting it up."""
    missing = {}
    if not (config.peer_secret_file or config.peer_tls_cert):
        missing["cluster secret"] = "`raftq secret new FILE` and --peer-secret-file FILE on every node"
    if not config.tokens:
        missing["tokens"] = "`raftq tokens first FILE`, --first-token-file FILE and --tokens"
    return missing


def _first_exposed_address(config: Config) -> str | None:
    """Return the first listen address that other machines may reach, with the name of its setting, or None."""
    settings = {"api_listen": config.api_listen, "peer_listen": config.peer_listen}
    return next((f"{name} {address}" for name, address in settings.items() if not _is_local(address, name)), None)


def _is_local(address: str, setting: str) -> bool:
    """Return whether the address resolves only to loopback addresses."""
    host, port = addresses.split(address)
    try:
        resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise listen_sockets.listen_error(error, address, setting) from error
    return all(
        ipaddress.ip_address(str(socket_address[0]).partition("%")[0]).is_loopback for *_, socket_address in resolved
    )
