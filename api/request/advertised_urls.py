"""Chooses which of a node's advertised URLs is given to a client, for example in a redirect.

Clients may come from several networks, such as a container network and its host's network. Each node then advertises
one URL for each network, in the same order on all nodes. A client that reached this node through the host of its second
URL gets the second URL of every other node. All other clients, and the nodes themselves, get the first URL.

A single node may advertise `http://0.0.0.0:7701`, for example in a container whose ports are published under other
numbers. This URL is replaced by the host and port that each client used.
"""

from functools import lru_cache
from urllib.parse import urlsplit

from raftq.replication.replica import PeerStatus, Status

_PORTS = {"http": 80, "https": 443}
_WILDCARD_HOSTS = ("://0.0.0.0:", "://[::]:")


def url_for_client(urls: str, local_urls: str, host: str | None) -> str:
    """Return the URL, out of a node's `urls`, that the client can reach.

    - urls: the URLs of the target node, separated by commas.
    - local_urls: the URLs of this node, separated by commas.
    - host: the client's `Host` header.
    """
    if host and any(wildcard in urls for wildcard in _WILDCARD_HOSTS):
        return f"{urls.partition('://')[0]}://{host}"
    return _choose_url(urls, local_urls, host or "") if "," in urls else urls


def urls_for_clients(peer: PeerStatus) -> str:
    """Return the advertised URLs of a member, or "" for a standby. Clients of all releases skip such a node."""
    return "" if peer.standby else peer.api_url


def own_urls(status: Status) -> str:
    """Return the advertised URLs of the node that reported `status`, separated by commas."""
    return next((peer.api_url for peer in status.peers if peer.id == status.node_id), "")


@lru_cache(1024)
def matches_host(url: str, host: str) -> bool:
    """Return whether a client that sent this `Host` header already uses the host and port of `url`.

    A `Host` without a port means the default port of the client's scheme. A proxy may have changed the scheme, so such
    a header matches the default port of either scheme.
    """
    try:
        target = urlsplit(url)
        used = urlsplit(f"//{host}")
        usual = _PORTS.get(target.scheme)
        return (
            bool(host) and _hostname(url) == _hostname(f"//{host}") and (target.port or usual) == (used.port or usual)
        )
    except ValueError:
        return False


@lru_cache(1024)
def _choose_url(urls: str, local_urls: str, host: str) -> str:
    choices = urls.split(",")
    name = _hostname(f"//{host}")
    positions = [position for position, url in enumerate(local_urls.split(",")) if name and _hostname(url) == name]
    return choices[positions[0]] if positions and positions[0] < len(choices) else choices[0]


def _hostname(url: str) -> str | None:
    """Return the host name of a URL. All loopback addresses count as `localhost`."""
    try:
        host = urlsplit(url).hostname
    except ValueError:
        return None
    return "localhost" if host == "::1" or (host or "").startswith("127.") else host
