"""Decides whether the nodes of a set-up folder may be installed on their machines, given what is installed there."""

import re

from raftq.cli.setup import credentials
from raftq.cli.setup.agent import InstalledNode
from raftq.cli.setup.cluster_folder import CHANGE_CA, ClusterFolder
from raftq.cli.setup.credentials import parse_certificates
from raftq.cli.setup.live_cluster import LiveCluster, find_member
from raftq.cli.setup.node_folder import CA, ETC, SECRET
from raftq.client.models import Cluster
from raftq.node.exit_codes import Exit, Fatal

_MOVE_ASIDE = f"add --move-aside, which stops that node, and renames {ETC} and its data folder"


def _release_order(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


class MachineChecks:
    """The methods change nothing, and raise Fatal."""

    def __init__(
        self,
        folder: ClusterFolder,
        live: LiveCluster,
        cluster: Cluster | None,
        views: dict[str, Cluster],
        *,
        move_aside: bool,
    ) -> None:
        """`cluster` is the leader's view, and `views` has the view of each node that responds."""
        self._folder = folder
        self._live = live
        self._cluster = cluster
        self._views = views
        self._move_aside = move_aside

    def check_hosts(self, installed: dict[str, InstalledNode | None]) -> None:
        """Refuse a machine that lacks its node, and that may be known only from a mistyped `raftq cluster add`.

        Earlier releases wrote a folder for every member, even if it had never responded.
        """
        folder = self._folder
        voters = {member.id for view in self._views.values() for member in view.nodes if member.voter}
        for name, node in installed.items():
            if node is not None and not self._is_of_another_folder(node):
                continue
            if folder.nodes[name].join and name not in folder.joining and name not in voters:
                raise Fatal(
                    Exit.CONFIG,
                    f"{name} is not installed on {folder.host(name)}, so that host gets no secrets. If the address is "
                    f"wrong, run raftq cluster remove {name}. If it is right, run raftq setup add {folder.argument} "
                    f"{name}={folder.host(name)} --replace {name}",
                )

    def check_releases(self, reported: dict[str, str]) -> None:
        """Refuse to add a node with an older release than all members, because it may be unable to read their data.

        `reported` has the release on each machine. A member whose release is unknown does not count.
        """
        folder = self._folder
        members = self._cluster.nodes if self._cluster else []
        # An interrupted deployment may have added a node without recording that.
        new = set(folder.joining) - {member.id for member in members if member.voter and member.reachable}
        running = {member.id: member.version for member in members if member.version}
        present = [version for name, version in (reported | running).items() if name not in new]
        oldest = min(present, key=_release_order, default="")
        for name, version in reported.items():
            if name in new and _release_order(version) < _release_order(oldest):
                raise Fatal(
                    Exit.CONFIG,
                    f"no machine was changed, because {name} has raftq {version}, and may be unable to read the data "
                    f"of the members, which have {oldest}: install {oldest} on {folder.host(name)}, and deploy again",
                )

    def must_move(self, name: str, old: InstalledNode) -> bool:
        """Return whether the machine of a new node has another node, whose folders must move aside."""
        folder = self._folder
        joining = self._folder.joining.get(name)
        cluster = self._cluster
        views = self._views
        is_same_cluster = old.cluster_id == folder.cluster_id()
        is_same_node = is_same_cluster and old.node_id == name
        found = f"the machine of {name} has the node {old.node_id} of the cluster {old.cluster_id}"
        if joining is None:
            if (cluster is not None or not folder.has_run()) and self._is_of_another_folder(old):
                self._check_new_start(name, old, found)
                return True
            if old.node_id != name:
                raise Fatal(Exit.CONFIG, f"{found}: correct the address of {name}, or use another machine")
            return False
        # A node of the same name is this node from an earlier run, unless it is known to have data.
        if is_same_node and name not in views and (old.is_running or not self._move_aside):
            return False
        if cluster is None:
            raise self._live.no_leader_error(folder.cluster_id())
        if is_same_cluster and (member := find_member(cluster, old.node_id)) and member.reachable:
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
        # The other side of a recovery may have missed a rotation of the secret.
        is_related = self.is_of_old_site(old) or folder.cluster_id() in old.replaced_clusters
        if not is_related and self._is_of_another_folder(old):
            self._spare_production(name, old, f"{found}, from another set-up folder", f"check the address of {name}")
        if not self._move_aside:
            raise Fatal(Exit.CONFIG, f"{found}: {_MOVE_ASIDE}")
        return True

    def is_of_old_site(self, old: InstalledNode) -> bool:
        """Return whether the folder's cluster was recovered from the cluster of this node."""
        recoveries = self._cluster.recoveries if self._cluster else []
        return any(recovery.old_cluster_id == old.cluster_id for recovery in recoveries)

    def _is_of_another_folder(self, old: InstalledNode) -> bool:
        """Another secret alone proves little for a member, because this folder may be an old copy."""
        folder = self._folder
        own_secrets = credentials.read_secrets(folder.path / SECRET).fingerprints
        if not old.secret_fingerprints or set(own_secrets) & set(old.secret_fingerprints):
            return False
        if old.cluster_id != folder.cluster_id() or not old.has_been_member:
            return True
        return set(parse_certificates(old.ca)).isdisjoint(credentials.read_certificates(folder.path / CA))

    def _check_new_start(self, name: str, old: InstalledNode, found: str) -> None:
        found += ", from another set-up folder"
        self._spare_production(name, old, found, "use its folder")
        if not self._move_aside:
            raise Fatal(Exit.CONFIG, f"{found}: to start again, {_MOVE_ASIDE}")

    def _spare_production(self, name: str, old: InstalledNode, found: str, advice: str) -> None:
        if old.is_running and old.has_been_member:
            raise Fatal(
                Exit.CONFIG,
                f"{found}, and that node may be in production: {advice}. If you no longer need that cluster, run "
                f"sudo systemctl stop raftq on {self._folder.host(name)}, and deploy with --move-aside",
            )

    def check_trust(self, names: list[str], installed: dict[str, InstalledNode]) -> None:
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

    def check_retired_cas(self, installed: dict[str, InstalledNode]) -> None:
        """Raise Fatal for a copy of the folder from before the last step of a change of the CA.

        That copy has the current certificates. Its first CA is the old one, which no node trusts or needs any more.
        """
        file = self._folder.path / CA
        first = credentials.read_certificates(file)[0]
        trusted = {ca for node in installed.values() for ca in parse_certificates(node.ca)}
        if not trusted or any(ca.public_key() == first.public_key() for ca in trusted):
            return
        is_needed = any(
            credentials.issuers(parse_certificates(node.certificate), [first]) for node in installed.values()
        )
        if not is_needed and all(first.not_valid_before_utc <= ca.not_valid_before_utc for ca in trusted):
            raise Fatal(
                Exit.CONFIG,
                f"the first CA in {file} is older than the installed CAs, and may have been retired: use the current "
                "set-up folder. To add that CA on purpose, move it to the end of the file",
            )

    def changes_ca(self, installed: dict[str, InstalledNode]) -> bool:
        """Return whether a node gets other trusted CAs, or a certificate from another CA."""
        cas = credentials.read_certificates(self._folder.path / CA)
        return any(
            set(parse_certificates(node.ca)) != set(cas)
            or credentials.issuers(parse_certificates(node.certificate), cas)
            != credentials.issuers(credentials.read_certificates(self._folder.certificate_path(name)), cas)
            for name, node in installed.items()
        )

    def check_names(self, installed: dict[str, InstalledNode]) -> None:
        """Raise Fatal if a node would lose a name under which clients may reach it."""
        folder = self._folder
        for name, node in installed.items():
            old = parse_certificates(node.certificate)
            new = credentials.read_certificates(folder.certificate_path(name))
            if old and (lost := credentials.lost_names(old[0], new[0])):
                raise Fatal(
                    Exit.CONFIG,
                    f"the certificate on {name} is valid for {', '.join(lost)}, but {folder.certificate_path(name)} is "
                    "not: if this folder is an old copy, use the current one. To keep a name that all nodes share, run "
                    f"raftq setup renew {folder.argument} --tls-name NAME. If no client uses it, run raftq setup "
                    f"deploy {folder.argument} --remove-names",
                )
