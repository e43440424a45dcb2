"""Tries out the ports of a node: listens on them, connects to them, and finds listen addresses that cannot work."""

import socket
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from raftq.cli.setup import node_folder
from raftq.node import listen_sockets
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses
from raftq.node.settings.config import Config

UNKNOWN_NAME = "unknown name"
_CONNECT_SECONDS = 5.0


@contextmanager
def listening(config: Config, running: Config | None) -> Iterator[None]:
    """Listen on the node's addresses, except on the ports that the `running` node holds. Raises Fatal."""
    held = {_port(getattr(running, setting)) for setting in listen_sockets.SETTINGS if running}
    with ExitStack() as sockets:
        for setting in listen_sockets.SETTINGS:
            address = getattr(config, setting)
            if _port(address) not in held or listen_sockets.why_missing(address):
                sockets.enter_context(listen_sockets.bind(address, setting)).listen()
        yield


def connection_failures(targets: Sequence[str]) -> dict[str, str]:
    """Connect to each address. Return the reasons of the failures by address."""
    with ThreadPoolExecutor(len(targets) or 1) as threads:
        reasons = threads.map(_connection_failure, targets)
        return {target: reason for target, reason in zip(targets, reasons, strict=True) if reason}


def check_change(old: Config, new: Config) -> None:
    """Raise Fatal if the node would stop listening at an address that it still advertises.

    A test connection cannot show this, because the running node still listens there.
    """
    for setting, public, before, after in (
        ("api_listen", "api_url", node_folder.api_addresses(old), node_folder.api_addresses(new)),
        ("peer_listen", "peer_address", [old.public_peer_address], [new.public_peer_address]),
    ):
        listen = getattr(new, setting)
        if before == after and _serves(getattr(old, setting), before) and not _serves(listen, after):
            line = f"with {setting} = {listen}, nothing would reach the node at {after[0]}"
            raise Fatal(Exit.CONFIG, f"{line}: correct {setting}, or change {public} too")


def _serves(listen: str, public: list[str]) -> bool:
    is_local = addresses.is_loopback(listen)
    return any(_port(item) == _port(listen) and (not is_local or addresses.is_loopback(item)) for item in public)


def _connection_failure(address: str) -> str:
    try:
        socket.create_connection(addresses.split(address), _CONNECT_SECONDS).close()
    except socket.gaierror:
        return UNKNOWN_NAME
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _port(address: str) -> int:
    return addresses.split(address)[1]
