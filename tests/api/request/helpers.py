from raftq.api.request.connection import Connection
from tests.api.conftest import Client
from tests.api.raw_http_client import Raw


def connection_of(client: Client, raw: Raw) -> Connection:
    """The node's side of the connection."""
    own = raw.writer.get_extra_info("sockname")
    connections = client.node.api.listener.open.all
    [found] = [one for one in connections if one.transport and one.transport.get_extra_info("peername") == own]
    return found
