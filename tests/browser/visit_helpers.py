"""A signed-in page in a namespace of its own: directly at a node, and with a narrow token behind the manual's nginx."""

import json
import shutil
import socket
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftq import NewMessage
from raftq.bench import proxies
from raftq.client.models import Grant
from raftq.client.sync import Client
from raftq.common.free_ports import free_port
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.local_credentials import ca_file_path
from tests.support.missing import skip_or_fail

#: The narrow token covers only the names with this prefix.
GRANTS = [Grant(scope=scope, names="shop*") for scope in ("read", "admin", "produce", "cancel")]


@dataclass(frozen=True)
class GuardedSite:
    proxy_url: str
    node_url: str
    first_token: str
    ca_file: Path


@dataclass(frozen=True)
class Visit:
    page: Any
    #: Has all rights, and stands for the programs and the colleagues of the page's user.
    client: Client
    base: str
    #: The arguments of `client`.
    connection: dict[str, Any]

    def open(self, route: str) -> None:
        self.page.goto(f"{self.base}/{route}")

    def bury(self, queue: str, *messages: NewMessage, reason: str = "no stock") -> list[str]:
        """Turn new messages into dead letters, and return the ids that they had in their queue."""
        ids = [stored.id for stored in self.client.enqueue(queue, list(messages)).messages]
        leased = self.client.lease(queue, max=len(ids))
        self.client.reject(queue, [message.receipt for message in leased], reason=reason)
        return ids


def _wait_for_port(port: int) -> None:
    for _ in range(1_000_000):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
    raise TimeoutError("nginx does not listen")


def guard(cluster: LocalCluster, folder: Path) -> Iterator[GuardedSite]:
    """Run the manual's nginx in front of a secure cluster."""
    if shutil.which("nginx") is None and shutil.which("nginx", path="/usr/sbin") is None:
        skip_or_fail("nginx is not installed (Debian: apt-get install nginx-light)")
    assert cluster.secure is not None
    assert cluster.secure.first_token is not None
    node = cluster.nodes[0].id
    for source, target in (f"{node}.crt", "queue.crt"), (f"{node}.key", "queue.key"), ("ca.crt", "raftq-ca.crt"):
        shutil.copy(cluster.secure.path / source, folder / target)

    port = free_port()
    addresses = [cluster.url(each.id).removeprefix("https://") for each in cluster.nodes]
    with proxies.running("nginx", folder, port, addresses):
        _wait_for_port(port)
        ca_file = ca_file_path(cluster.folder)
        yield GuardedSite(f"https://127.0.0.1:{port}", cluster.url(node), cluster.secure.first_token, ca_file)


def _new_namespace() -> str:
    return f"visit-{uuid.uuid4().hex[:8]}"


def guarded_visit(page: Any, site: GuardedSite, grants: list[Grant]) -> Iterator[Visit]:
    namespace = _new_namespace()
    connection: dict[str, Any] = {
        "urls": site.node_url,
        "token": site.first_token,
        "ca_file": site.ca_file,
        "namespace": namespace,
    }
    with Client(**connection) as client:
        token = client.create_token(namespace, grants, namespace=namespace).token
        page.add_init_script(f"sessionStorage.setItem('raftq-token', {json.dumps(token)})")
        yield Visit(page, client, f"{site.proxy_url}/#{namespace}", connection)


def direct_visit(page: Any, url: str) -> Iterator[Visit]:
    namespace = _new_namespace()
    with Client(url, namespace=namespace) as client:
        yield Visit(page, client, f"{url}/#{namespace}", {"urls": url, "namespace": namespace})
