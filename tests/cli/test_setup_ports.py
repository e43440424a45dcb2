"""The port checks of `raftq setup deploy`, with real sockets."""

import socket
from pathlib import Path

import pytest

from raftq.cli.setup import ports
from raftq.node.exit_codes import Fatal
from raftq.node.settings.config import Config


def settings(api_listen):
    return Config(node_id="n1", cluster_id="c", data=Path("/data"), api_listen=api_listen, peer_listen="127.0.0.1:0")


def test_a_port_is_closed_until_something_listens_on_it():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"
        assert list(ports.connection_failures([address])) == [address]
        bound.listen()
        assert ports.connection_failures([address]) == {}


def test_new_settings_may_keep_the_port_of_the_running_node_but_need_an_address_of_the_machine():
    with socket.create_server(("127.0.0.1", 0)) as node:
        port = node.getsockname()[1]
        running = settings(f"127.0.0.1:{port}")
        with ports.listening(running, running):
            pass
        with pytest.raises(Fatal, match="is taken"), ports.listening(running, None):
            pass
        with pytest.raises(Fatal, match="cannot listen"), ports.listening(settings(f"192.0.2.1:{port}"), running):
            pass
