"""Checks names, addresses and ports before a deployment changes any machine.

Where no node listens yet, the agent listens in its place. The operator's computer then connects to the API ports, and
the machines connect to each other's peer ports. No data is sent.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack

from raftq.cli.setup import node_folder, ports, ssh
from raftq.cli.setup.agent import Request
from raftq.cli.setup.cluster_folder import ClusterFolder
from raftq.cli.setup.node_folder import SETTINGS

_NAME_ADVICE = "use an IP address or a name from DNS, and not an alias that only ssh knows"


class NetworkCheck:
    def __init__(self, folder: ClusterFolder, ssh_command: Sequence[str]) -> None:
        self._folder = folder
        self._ssh = ssh_command

    def problems(self, nodes: Collection[str], changed: Collection[str], running: Collection[str]) -> list[str]:
        """Check the connections between the `changed` nodes and all `nodes`. Raises Fatal if a login fails."""
        found = []
        listening = [name for name in nodes if name in running and name not in changed]
        with ExitStack() as sessions:
            for name in [name for name in nodes if name not in listening]:
                session = ssh.session(self._ssh, self._folder.host(name), self._request(name, listen=True))
                if (response := sessions.enter_context(session)).error:
                    found.append(f"{name}: {response.error}")
                else:
                    listening.append(name)
            for name in listening:
                if name in changed:
                    found += self._api_problems(name)
                peers = [peer for peer in listening if peer != name and (name in changed or peer in changed)]
                found += self._peer_problems(name, peers)
        return found

    def _api_problems(self, name: str) -> Iterator[str]:
        """One URL is enough, because the others may be for clients in another network."""
        addresses = node_folder.api_addresses(self._folder.nodes[name])
        failures = ports.connection_failures(addresses)
        if failures.keys() >= set(addresses):
            yield _describe("this computer", "API", name, addresses[0], failures[addresses[0]])

    def _peer_problems(self, name: str, peers: list[str]) -> Iterator[str]:
        folder = self._folder
        needed = (peer for peer in peers if not (self._is_standby(name) and self._is_standby(peer)))
        if peer_by_address := {folder.nodes[peer].public_peer_address: peer for peer in needed}:
            response = ssh.call(self._ssh, folder.host(name), self._request(name, connect=list(peer_by_address)))
            for address, reason in response.connection_failures.items():
                yield _describe(name, "peer", peer_by_address[address], address, reason)

    def _is_standby(self, name: str) -> bool:
        joining = self._folder.joining.get(name)
        return joining.standby if joining else self._folder.is_standby(name)

    def _request(self, name: str, *, listen: bool = False, connect: Sequence[str] = ()) -> Request:
        path = self._folder.path / name
        files = {SETTINGS: (path / SETTINGS).read_bytes()}
        return Request(label=str(path), files=files, listen=listen, connect=list(connect))


def _describe(source: str, kind: str, target: str, address: str, reason: str) -> str:
    if reason == ports.UNKNOWN_NAME:
        return f"{source} cannot resolve {address.rpartition(':')[0]}, the host of {target}: {_NAME_ADVICE}"
    return (
        f"the {kind} port of {target} ({address}) is closed to {source} ({reason}): open it in the firewall, or "
        "correct the address"
    )
