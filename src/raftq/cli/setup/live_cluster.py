"""Queries and changes the running cluster of a set-up folder, through the API of its nodes.

Each node is asked directly, and not through the client's failover, because after a recovery the nodes of one folder
belong to two clusters.
"""

import os
import ssl
import time
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from urllib.parse import SplitResult, urlsplit

import msgspec
from cryptography import x509

from raftq.cli.common.connection import TOKEN_VARIABLE
from raftq.cli.setup import client_env
from raftq.cli.setup.cluster_folder import ClusterFolder, shared_urls
from raftq.cli.setup.node_folder import CA
from raftq.client.errors import NODE_TYPES
from raftq.client.models import Cluster, ClusterNode
from raftq.client.validation import checked_token
from raftq.common import units
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.http_probe import Credentials, ProbeResponse

#: How long to wait for a leader, or for a node that makes no progress.
WAIT_SECONDS = 60.0
POLL_SECONDS = 0.3
_PROBE_SECONDS = 3.0
_REQUEST_SECONDS = 30.0
_WAITS = (
    "has an empty data folder. A new node waits to be added, or for the first start of all other nodes. If it had "
    'data, follow "Nodes that start with empty folders" in docs/operating/disaster-recovery.md'
)


class ErrorResponse(Fatal):
    def __init__(self, status: int, line: str) -> None:
        super().__init__(Exit.REFUSED if 400 <= status < 500 else Exit.UNAVAILABLE, line)
        self.status = status


class LiveCluster:
    """The methods raise Fatal."""

    def __init__(self, folder: ClusterFolder) -> None:
        self._folder = folder
        self._env_file = folder.path / client_env.NAME
        #: The folder's token may have been revoked, and the environment's token may be for another cluster.
        self._tokens: list[str | None] = []
        for text in (client_env.token(self._env_file), os.environ.get(TOKEN_VARIABLE, "")):
            with suppress(ValueError):
                self._tokens += [checked_token(units.strip_quotes(text))] if text else []
        self._leader_url = ""
        #: The URLs in the installed settings, by node. They apply until the folder's settings replace them.
        self.installed_urls: dict[str, list[str]] = {}
        #: The URLs of reverse proxies and load balancers.
        self._shared_urls = shared_urls(config.public_url for config in folder.nodes.values())
        #: Why the nodes gave no usable response in the last survey, by node.
        self.errors: dict[str, Fatal] = {}

    def survey(self, nodes: Collection[str]) -> dict[str, Cluster]:
        """Return the cluster as each of these nodes sees it. Nodes that are down or wait to be added are left out."""
        self.errors = {}
        with ThreadPoolExecutor(len(nodes) or 1) as threads:
            views = dict(zip(nodes, threads.map(self._ask, nodes), strict=True))
        return {node: view for node, view in views.items() if view is not None and view.nodes}

    def is_empty(self, node: str) -> bool:
        """Return whether the node itself says that it knows no members, because it has no data."""
        deadline = time.monotonic() + WAIT_SECONDS
        while (view := self._ask(node)) is None:
            if time.monotonic() > deadline:
                raise self.errors[node]
            time.sleep(POLL_SECONDS)
        return not view.nodes

    def leader_view(self, cluster_id: str, views: Mapping[str, Cluster]) -> Cluster | None:
        """Return the leader's view of the cluster with this id, or None if none of the `views` leads to a leader."""
        for name, view in views.items():
            leader = next((node for node in view.nodes if node.id == view.leader), None)
            if leader is not None and view.cluster_id == cluster_id:
                # A dead member may still list the URL that its replacement has taken over.
                self._shared_urls |= shared_urls(node.api_url for node in view.nodes if node.reachable)
                with suppress(Fatal):
                    if leader.api_url:
                        url, found = self._ask_leader(leader)
                    else:
                        url = ""
                        found = view
                    if not any(node.api_url for node in found.nodes):
                        self.errors[name] = self._replaced_error(cluster_id)
                    elif leader.api_url and (found.cluster_id, found.leader) == (cluster_id, leader.id):
                        self._leader_url = url
                        return found
        return None

    def wait_for_leader(self, source: str | None = None) -> Cluster:
        """Return the leader's view of the folder's cluster, or of the cluster to which the node `source` belongs."""
        deadline = time.monotonic() + WAIT_SECONDS
        cluster_id = self._folder.cluster_id() if source is None else f"of {source}"
        with suppress(Fatal):
            if self._leader_url and (found := self.leader_view(cluster_id, {"": self._view(self._leader_url)})):
                return found
        while True:
            views = self.survey(self._folder.nodes if source is None else [source])
            if source is not None and source in views:
                cluster_id = views[source].cluster_id
            if (found := self.leader_view(cluster_id, views)) is not None:
                return found
            if time.monotonic() > deadline or self.refusal() is not None:
                raise self.no_leader_error(cluster_id)
            time.sleep(POLL_SECONDS)

    def serves_certificate(self, node: str, certificate: x509.Certificate) -> bool:
        """Return whether the node presents this certificate to clients. Raises OSError if no URL responds."""
        urls = self.urls(node)
        errors = []
        for url in urls:
            try:
                if _served_certificate(urlsplit(url)) == certificate:
                    return True
            except OSError as error:
                errors.append(error)
        if len(errors) == len(urls):
            raise errors[-1]
        return any(_served_certificate(urlsplit(url)) == certificate for url in self._fallback_urls(node))

    def urls(self, node: str) -> list[str]:
        """Return the URLs of a node, without those that are known to lead to other nodes too."""
        urls = dict.fromkeys([*self.installed_urls.get(node, []), *self._folder.urls(node)])
        return [url for url in urls if url not in self._shared_urls] or list(urls)

    def _fallback_urls(self, node: str) -> list[str]:
        """A single node shares its URL with no other node, so nothing shows whether that URL is a proxy's."""
        if list(self._folder.nodes) != [node] or (url := self._folder.direct_url(node)) in self.urls(node):
            return []
        return [url]

    def refusal(self) -> Fatal | None:
        """Return the error of a node that has refused the token in the last survey, or that serves no clients."""
        return next((error for error in self.errors.values() if error.code is Exit.REFUSED), None)

    def no_leader_error(self, cluster_id: str) -> Fatal:
        reasons = "".join(f"; {node}: {error}" for node, error in sorted(self.errors.items()))
        line = f"found no leader of the cluster {cluster_id}{reasons}. Check the nodes with sudo journalctl -u raftq"
        return self.refusal() or Fatal(Exit.NOT_READY, line)

    def call_leader[T](self, method: str, path: str, result_type: type[T], body: Any = None, *, token: str = "") -> T:
        """`token` is sent instead of the operator's token."""
        self.wait_for_leader()
        return self._call(method, self._leader_url + path, result_type, body, _REQUEST_SECONDS, token)

    def _replaced_error(self, cluster_id: str) -> Fatal:
        """A node that `raftq recover --stop-old-site` has stopped lists no URL of any member."""
        return Fatal(
            Exit.REFUSED,
            f"a recovery has replaced the cluster {cluster_id}, which serves no clients: run raftq setup sync "
            f"{self._folder.argument} --from NODE with the recovered node. If the recovery was a mistake, follow "
            '"Let an old node serve again" in docs/operating/old-site.md',
        )

    def _ask_leader(self, leader: ClusterNode) -> tuple[str, Cluster]:
        """Return a URL that leads to no other node than the leader, and the view from there."""
        is_shared = leader.api_url in self._shared_urls and leader.id in self._folder.nodes
        *others, last = self.urls(leader.id) if is_shared else [leader.api_url, *self._fallback_urls(leader.id)]
        for url in others:
            with suppress(Fatal):
                return url, self._view(url)
        return last, self._view(last)

    def _ask(self, node: str) -> Cluster | None:
        fallbacks = self._fallback_urls(node)
        for url in [*self.urls(node), *fallbacks]:
            try:
                view = self._view(url)
            except Fatal as error:
                if url not in fallbacks or isinstance(error, ErrorResponse):  # a closed port must not hide a refusal
                    self.errors[node] = error
            else:
                self.errors.pop(node, None)
                if not view.nodes:
                    self.errors[node] = Fatal(Exit.NOT_READY, _WAITS)
                return view
        return None

    def _view(self, url: str) -> Cluster:
        return self._call("GET", f"{url}/v1/cluster", Cluster, None, _PROBE_SECONDS)

    def _call[T](
        self, method: str, url: str, result_type: type[T], body: Any, seconds: float, only_token: str = ""
    ) -> T:
        text = None if body is None else msgspec.json.encode(body).decode()
        try:
            for token in [only_token] if only_token else self._tokens or [None]:
                credentials = Credentials(token, self._folder.path / CA)
                response = http_probe.request(method, url, text, seconds=seconds, credentials=credentials)
                # A node without a leader cannot say that a token is invalid, but it may know the next one.
                if response.status not in (401, 403) and "does not know the token" not in response.text:
                    break
            if result_type is Cluster and response.status == 503 and "not-formed" in response.text:
                response = ProbeResponse(200, None, '{"cluster_id": ""}')  # without data, a node cannot check tokens
            if response.status >= 300 and NODE_TYPES not in response.text:
                line = f"status {response.status} from {url} is not the response of a node"
                raise Fatal(Exit.UNAVAILABLE, f"{line}: check the address, and any proxy in front of it")
            if response.status >= 300:
                raise self._error(response)
            return msgspec.json.decode(response.text or "null", type=result_type)
        except (OSError, ValueError) as error:
            raise Fatal(Exit.UNAVAILABLE, f"no response from {url} ({error})") from error

    def _error(self, response: ProbeResponse) -> Fatal:
        detail = f"status {response.status}"
        with suppress(ValueError, TypeError, KeyError):
            detail = response.json()["detail"].rstrip(".")
        if response.status in (401, 403):
            advice = f"set {TOKEN_VARIABLE} to a token with admin:* in all namespaces, or put one into {self._env_file}"
            return ErrorResponse(response.status, f"the cluster refuses the token ({detail}): {advice}")
        return ErrorResponse(response.status, detail)


def _served_certificate(url: SplitResult) -> x509.Certificate:
    pem = ssl.get_server_certificate((url.hostname or "", url.port or 443), timeout=_PROBE_SECONDS)
    return x509.load_pem_x509_certificate(pem.encode())


def wait_while(find_obstacle: Callable[[], str], code: Exit = Exit.NOT_READY) -> None:
    """Poll until `find_obstacle` returns "". Raises Fatal with the obstacle if it remains after WAIT_SECONDS."""
    deadline = time.monotonic() + WAIT_SECONDS
    while obstacle := find_obstacle():
        if time.monotonic() > deadline:
            raise Fatal(code, obstacle)
        time.sleep(POLL_SECONDS)


def find_member(cluster: Cluster, name: str | None) -> ClusterNode | None:
    return next((member for member in cluster.nodes if member.id == name), None)
