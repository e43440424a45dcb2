"""Brings the machines and the cluster to the state that a set-up folder describes, one node at a time.

A deployment first inspects all machines, and changes nothing if that shows a problem. Each later step is derived from
the current state, so a repeated deployment completes an interrupted one. Members come before joining nodes: a member
refuses the outdated secret of an old copy of the folder, but a new machine cannot know.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from cryptography import x509

from raftq.cli.common.output import echo
from raftq.cli.setup import credentials, folder_sync, live_cluster, node_folder, ssh
from raftq.cli.setup.agent import InstalledNode, Request
from raftq.cli.setup.cluster_folder import CHANGE_CA, ClusterFolder
from raftq.cli.setup.installation import Step
from raftq.cli.setup.live_cluster import LiveCluster, wait_while
from raftq.cli.setup.node_folder import CA, ETC, SETTINGS
from raftq.client.models import Cluster, ClusterNode, Restarts
from raftq.node.exit_codes import Exit, Fatal

#: A standby has caught up when its lag is at most this.
_CAUGHT_UP_SECONDS = 2.0


@dataclass(frozen=True, kw_only=True)
class Options:
    ssh: Sequence[str]
    skip: Sequence[str] = ()
    #: Whether the command has the option --skip.
    can_skip: bool = False
    dry_run: bool = False
    start: bool = True
    restart: bool = False
    replace_settings: bool = False
    move_aside: bool = False
    remove_names: bool = False


class Deployment:
    """The methods raise Fatal, UnusableFile and OSError."""

    def __init__(self, folder: ClusterFolder, options: Options) -> None:
        self._folder, self._options = folder, options
        self.cluster = LiveCluster(folder)
        if unknown := [name for name in options.skip if name not in folder.nodes]:
            raise Fatal(Exit.USAGE, f"{folder.path} has no node {unknown[0]}: its nodes are {', '.join(folder.nodes)}")

    def run(self) -> None:
        folder, options = self._folder, self._options
        views = self.cluster.survey(self._selected_nodes())
        folder_sync.require_one_cluster(folder, {name: view.cluster_id for name, view in views.items()})
        before = self.cluster.leader_view(folder.cluster_id(), views)
        if before is not None:
            self._run_steps(folder_sync.plan(folder, before))
        elif (refusal := self.cluster.refusal()) is not None:
            raise refusal
        former = folder_sync.former_nodes(folder, before) if before else []  # only a dry run still has their folders
        installed = {name: self.inspect(name) for name in self._selected_nodes() if name not in former}
        replaced = {name for name, node in installed.items() if node and self._must_move(name, node, before, views)}
        kept = {name: node for name, node in installed.items() if node and name not in replaced}
        folder_sync.require_one_cluster(folder, {name: node.cluster_id for name, node in kept.items()})
        self._check_trust(list(installed), kept)
        if not options.remove_names:
            self._check_names(kept)
        for name in installed:
            echo(f"{name} ({self._host(name)}):")
            with self._errors_of(name):
                self._deploy(name, kept.get(name), before, move_aside=name in replaced)
        if options.dry_run:
            echo("nothing was changed (--dry-run)")
        elif options.start:
            self._finish(list(installed))

    def inspect(self, name: str) -> InstalledNode | None:
        """Return what is installed on the machine of a node."""
        files = {SETTINGS: (self._folder.path / name / SETTINGS).read_bytes()}
        with self._errors_of(name):
            return self._call(name, Request(label=str(self._folder.path / name), files=files))

    def _selected_nodes(self) -> list[str]:
        names = (name for name in self._folder.nodes if name not in self._options.skip)
        return sorted(names, key=lambda name: name in self._folder.joining)

    def _must_move(self, name: str, old: InstalledNode, cluster: Cluster | None, views: dict[str, Cluster]) -> bool:
        """Return whether the machine of a joining node has another node, whose folders must move aside."""
        folder, joining = self._folder, self._folder.joining.get(name)
        is_same_cluster = old.cluster_id == folder.cluster_id()
        is_same_node = is_same_cluster and old.node_id == name
        found = f"the machine of {name} has the node {old.node_id} of the cluster {old.cluster_id}"
        if joining is None:
            if old.node_id != name:
                raise Fatal(Exit.CONFIG, f"{found}: correct the address of {name}, or use another machine")
            return False
        # A node of the same name is this node from an earlier run, unless it is known to have data.
        if is_same_node and name not in views and (old.is_running or not self._options.move_aside):
            return False
        if cluster is None:
            raise self.cluster.no_leader_error(folder.cluster_id())
        if is_same_cluster and (member := _member(cluster, old.node_id)) and member.reachable:
            if is_same_node:
                return False
            raise Fatal(Exit.CONFIG, f"{found}, which is a working member: stop it, or use another machine")
        if old.is_running and folder.cluster_id() in old.replaced_clusters:
            is_alone = name in views and len(views[name].nodes) == 1
            if old.replaced_clusters[folder.cluster_id()] or not is_alone:  # not what a drill leaves behind
                raise Fatal(
                    Exit.REFUSED,
                    f"{found}, which has replaced {folder.cluster_id()} and may be in production: use the set-up "
                    f"folder of {old.cluster_id}, or run raftq setup sync {folder.argument} --from {name}. If you no "
                    "longer need that cluster, stop the node yourself, and deploy again",
                )
        if not self._options.move_aside:
            advice = f"add --move-aside, which stops that node, and renames {ETC} and its data folder"
            raise Fatal(Exit.CONFIG, f"{found}: {advice}")
        return True

    def _check_trust(self, names: list[str], installed: dict[str, InstalledNode]) -> None:
        """Raise Fatal if a node would refuse the certificate of another node at any time of the deployment."""
        folder = self._folder
        new_chains = [credentials.read_certificates(folder.certificate_path(name)) for name in names]
        new_cas = credentials.read_certificates(folder.path / CA)
        for name, chain in zip(names, new_chains, strict=True):
            if not credentials.issuers(chain, new_cas):
                line = f"{folder.certificate_path(name)} is not signed by a CA in {folder.path / CA}: renew it first"
                raise Fatal(Exit.CONFIG, line)
        for name, node in installed.items():
            if node.certificate and not credentials.issuers(parse_certificates(node.certificate), new_cas):
                raise Fatal(
                    Exit.CONFIG,
                    f"the certificate on {name} is not signed by a CA in {folder.path / CA}: use the set-up folder of "
                    f"this cluster. To change the CA, keep the old one in that file for now, and {CHANGE_CA}",
                )
            if node.ca and not all(credentials.issuers(chain, parse_certificates(node.ca)) for chain in new_chains):
                raise Fatal(
                    Exit.CONFIG,
                    f"{name} does not trust the CA of the new certificates yet: copy {folder.path / CA} to the "
                    f"clients, and to {ETC / CA} on each node. Then deploy again",
                )

    def _check_names(self, installed: dict[str, InstalledNode]) -> None:
        """Raise Fatal if a node would lose a name under which clients may reach it."""
        folder = self._folder
        for name, node in installed.items():
            old, new = (
                parse_certificates(node.certificate),
                credentials.read_certificates(folder.certificate_path(name)),
            )
            if old and (lost := credentials.lost_names(old[0], new[0])):
                raise Fatal(
                    Exit.CONFIG,
                    f"the certificate on {name} is valid for {', '.join(lost)}, but {folder.certificate_path(name)} is "
                    "not: if this folder is an old copy, use the current one. To keep a name that all nodes share, run "
                    f"raftq setup renew {folder.argument} --tls-name NAME. If no client uses it, run raftq setup "
                    f"deploy {folder.argument} --remove-names",
                )

    def _deploy(self, name: str, old: InstalledNode | None, cluster: Cluster | None, *, move_aside: bool) -> None:
        folder, options = self._folder, self._options
        is_changed = bool(old and options.replace_settings and old.different_settings)
        restart = bool(old and old.is_running and (options.restart or is_changed))
        if restart:
            self._wait_for_safe_restart(name)
        if not options.dry_run:
            folder.copy_shared_files(name)
        request = Request(
            label=str(folder.path / name),
            files=folder.files_of(name),
            install=True,
            dry_run=options.dry_run,
            start=options.start,
            restart=restart,
            replace_settings=options.replace_settings,
            move_aside=move_aside,
        )
        node = self._call(name, request)
        if not options.start:
            return
        if options.dry_run:
            if name in folder.joining:
                echo(f"  would add {name} to the cluster")
            return
        if node is None or not node.is_running:
            raise Fatal(Exit.NOT_READY, "the node does not run: start it, and deploy again")
        wait_while(lambda: self._certificate_obstacle(name))
        if name in folder.joining:
            self._join(name)
        elif cluster is not None or restart:
            wait_while(lambda: self._membership_obstacle(name))

    def _wait_for_safe_restart(self, name: str) -> None:
        def find_obstacle() -> str:
            checks = self.cluster.call_leader("GET", "/v1/cluster/restarts", Restarts).nodes
            reason = next((check.reason for check in checks if check.node == name and not check.safe), "")
            return reason and f"a restart would stop the cluster, because {reason}"

        if len([member for member in self.cluster.wait_for_leader().nodes if member.voter]) >= 3:
            wait_while(find_obstacle, Exit.NEEDED)
        elif obstacle := find_obstacle():  # waiting does not help
            raise Fatal(Exit.NEEDED, f"{obstacle}: add nodes, or change and restart this node by hand")

    def _certificate_obstacle(self, name: str) -> str:
        wanted = credentials.read_certificates(self._folder.certificate_path(name))[0]
        try:
            served = self.cluster.served_certificate(name)
        except OSError as error:
            url = self._folder.nodes[name].public_url
            return f"this computer cannot reach {url} ({error}): check the address and the firewall"
        return "" if served == wanted else "the node does not serve the installed certificate: see journalctl -u raftq"

    def _membership_obstacle(self, name: str) -> str:
        member = _member(self.cluster.wait_for_leader(), name)
        if member is not None and member.reachable:
            return ""
        return (
            "the node runs, but the leader has no contact with it: see journalctl -u raftq. If it has lost its data, "
            f"run raftq cluster replace {name} {name}"
        )

    def _join(self, name: str) -> None:
        joining, address = self._folder.joining[name], self._folder.nodes[name].public_peer_address
        cluster = self.cluster.wait_for_leader()
        replaces = joining.replaces if _member(cluster, joining.replaces) else None
        # A node that has data has been added before. Replacing it again would discard that data.
        if _member(cluster, name) is None or (replaces == name and self.cluster.is_empty(name)):
            standby = joining.standby and replaces is None
            role = f" in place of {replaces}" if replaces else " as a standby" if standby else ""
            echo(f"  add {name} to the cluster{role}")
            body = {"id": name, "peer_address": address, "replaces": replaces} | ({"standby": True} if standby else {})
            self.cluster.call_leader("POST", "/v1/cluster/nodes", dict, body)
        deadline = time.monotonic() + live_cluster.WAIT_SECONDS
        while True:
            cluster = self.cluster.wait_for_leader()
            member = _member(cluster, name)
            if member is not None and member.reachable and not member.disk_low:
                has_caught_up = member.lag_seconds is not None and member.lag_seconds <= _CAUGHT_UP_SECONDS
                if (member.voter or has_caught_up) and (replaces == name or _member(cluster, replaces) is None):
                    break
                deadline = time.monotonic() + live_cluster.WAIT_SECONDS  # loading a snapshot may take long
            if time.monotonic() > deadline:
                problem = "is short of disk space" if member and member.disk_low else f"is not reachable at {address}"
                raise Fatal(Exit.NOT_READY, f"the node {problem}: see journalctl -u raftq, and deploy again")
            time.sleep(live_cluster.POLL_SECONDS)
        self._folder.mark_joined(name)
        echo(f"  {name} {'votes' if member.voter else 'has caught up'}")

    def _finish(self, names: list[str]) -> None:
        for name in names:
            with self._errors_of(name):
                wait_while(partial(self._membership_obstacle, name))
        cluster = self.cluster.wait_for_leader()
        self._run_steps(folder_sync.plan(self._folder, cluster))
        voters = [member for member in cluster.nodes if member.voter]
        urls = [self._folder.nodes[member.id].public_url for member in voters if member.id in self._folder.nodes]
        echo(f"the cluster {cluster.cluster_id} runs at {','.join(url.partition(',')[0] for url in urls)}")
        if len(voters) < 3:
            echo("warning: a cluster of fewer than three voters stops when one of them fails")
        if left_out := [name for name in self._folder.nodes if name not in names]:
            echo(f"warning: not deployed: {', '.join(left_out)}")

    def _run_steps(self, steps: list[Step]) -> None:
        for step in steps:
            echo(f"would {step.description}" if self._options.dry_run else step.description)
            if not self._options.dry_run:
                step.run()

    def _host(self, name: str) -> str:
        return node_folder.hosts(self._folder.nodes[name])[0]

    def _call(self, name: str, request: Request) -> InstalledNode | None:
        try:
            response = ssh.call(self._options.ssh, self._host(name), request)
        except Fatal as error:
            if error.code is not Exit.UNAVAILABLE:
                raise
            advice = f"add --skip {name}" if self._options.can_skip else "start it, or remove its node from the cluster"
            raise Fatal(error.code, f"{error}. If the machine is down, {advice}") from error
        for line in response.lines:
            echo(f"  {line}")
        if response.error:
            raise Fatal(next((code for code in Exit if code == response.exit_code), Exit.CONFIG), response.error)
        return response.node

    @contextmanager
    def _errors_of(self, name: str) -> Iterator[None]:
        try:
            yield
        except Fatal as error:
            raise Fatal(error.code, f"{name}: {error}") from error


def parse_certificates(pem: str) -> list[x509.Certificate]:
    """Return the certificates in an installed file. A damaged file has none."""
    try:
        return x509.load_pem_x509_certificates(pem.encode())
    except ValueError:
        return []


def _member(cluster: Cluster, name: str | None) -> ClusterNode | None:
    return next((member for member in cluster.nodes if member.id == name), None)
