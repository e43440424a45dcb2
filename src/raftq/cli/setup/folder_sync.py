"""Makes a set-up folder agree with the members of its running cluster. Nothing is deleted, and no machine changes."""

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from raftq.cli.common.output import echo
from raftq.cli.setup import client_env
from raftq.cli.setup.cluster_folder import ClusterFolder
from raftq.cli.setup.installation import Step
from raftq.cli.setup.node_folder import CA, RECORD, SETTINGS, Network, NewNode
from raftq.client.models import Cluster, ClusterNode
from raftq.node import bootstrap_record
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings import addresses


def plan(folder: ClusterFolder, cluster: Cluster) -> list[Step]:
    """Return the steps that update the folder. `cluster` is the leader's view. An interrupted run can be repeated."""
    members = {member.id: member for member in cluster.nodes}
    peers = {member.id: member.peer_address for member in cluster.nodes}
    former = former_nodes(folder, cluster)
    steps = []
    for name, config in folder.nodes.items():
        if name not in former and config.cluster_id != cluster.cluster_id:
            change = partial(folder.set_cluster, name, cluster.cluster_id, peers)
            steps.append(Step(f"set the cluster {cluster.cluster_id} in {folder.path / name / SETTINGS}", change))
    steps += missing_folders(folder, cluster)
    steps += _client_env_steps(folder, cluster, former)
    for name in former:
        description = f"rename {folder.path / name} to {folder.unused_path(name, 'former').name}: it is not a member"
        steps.append(Step(description, partial(folder.move_aside, name, "former")))
    for name, joining in folder.joining.items():
        if (member := members.get(name)) is None:
            continue
        if joining.replaces == name:  # the cluster lists the old node under the same name
            has_joined = member.reachable and member.peer_address == folder.nodes[name].public_peer_address
        else:
            has_joined = joining.replaces not in members and _has_authenticated(member)
        if has_joined:
            steps.append(Step(f"note that {name} has joined", partial(folder.mark_joined, name)))
    adopted = members_to_adopt(folder, cluster)
    for name, member in members.items():
        if (name in folder.nodes or member in adopted) and member.standby != folder.is_standby(name):
            description = f"note that {name} is {'a' if member.standby else 'no longer a'} standby"
            steps.append(Step(description, partial(folder.set_standby, name, member.standby)))
    return steps + record_steps(folder, cluster.cluster_id, [name for name in folder.nodes if name not in former])


def record_steps(folder: ClusterFolder, cluster_id: str, nodes: list[str]) -> list[Step]:
    """Return the steps that add a cluster to the bootstrap records of these nodes."""
    records = [folder.path / name / RECORD for name in nodes]
    if all(cluster_id in bootstrap_record.read(file) for file in records):
        return []
    description = f"note that the cluster {cluster_id} exists, so that a rebuilt machine never creates it"
    return [Step(description, partial(_record_cluster, records, cluster_id))]


def former_nodes(folder: ClusterFolder, cluster: Cluster) -> list[str]:
    members = {member.id for member in cluster.nodes}
    return [name for name in folder.nodes if name not in members and name not in folder.joining]


def members_to_adopt(folder: ClusterFolder, cluster: Cluster) -> list[ClusterNode]:
    """Return the members that get a folder, and so get the secrets at the next deployment."""
    return list(filter(_has_authenticated, _members_without_folder(folder, cluster)))


def missing_folders(folder: ClusterFolder, cluster: Cluster) -> Iterator[Step]:
    """Yield a step for each member that has joined without the set-up folder."""
    peers = {member.id: member.peer_address for member in cluster.nodes}
    for member in members_to_adopt(folder, cluster):
        adopt = partial(folder.adopt, *_describe(folder, member), cluster.cluster_id, peers)
        yield Step(f"write {folder.path / member.id} for the member {member.id}, which had no folder", adopt)


def warn_of_unknown_members(folder: ClusterFolder, cluster: Cluster) -> None:
    for member in _members_without_folder(folder, cluster):
        if not _has_authenticated(member):
            echo(
                f"warning: the member {member.id} does not respond at {member.peer_address}, so it gets no folder and "
                f"no secrets. If the address is wrong, run raftq cluster remove {member.id}. If it is right, run raftq "
                f"setup add {folder.argument} {member.id}={addresses.split(member.peer_address)[0]}"
                f"{' --standby' if member.standby else ''}"
            )


def _members_without_folder(folder: ClusterFolder, cluster: Cluster) -> list[ClusterNode]:
    known = {*folder.nodes, *(joining.replaces for joining in folder.joining.values())}
    return [member for member in cluster.nodes if member.id not in known]


def _has_authenticated(member: ClusterNode) -> bool:
    """`raftq cluster add` lists any address as a member, but an added node votes only after it has caught up."""
    return member.voter or member.reachable


def require_one_cluster(folder: ClusterFolder, cluster_by_node: Mapping[str, str]) -> None:
    """Raise Fatal if a node belongs to another cluster than the folder. Only the operator knows which one counts."""
    for name, cluster_id in cluster_by_node.items():
        if cluster_id != folder.cluster_id() and name not in folder.joining:
            host = addresses.split(folder.nodes[name].public_peer_address)[0]
            raise Fatal(
                Exit.CONFIG,
                f"{name} belongs to the cluster {cluster_id}, but the set-up folder has {folder.cluster_id()}. After "
                f"a failover to {name}, run: raftq setup sync {folder.argument} --from {name}. To let {name} join "
                f"{folder.cluster_id()} again, as after a drill, run: raftq setup add {folder.argument} "
                f"{name}={host} --replace {name}",
            )


def _record_cluster(files: list[Path], cluster_id: str) -> None:
    for file in files:
        bootstrap_record.add(file, cluster_id)


def _describe(folder: ClusterFolder, member: ClusterNode) -> tuple[NewNode, Network]:
    """Return the hosts and ports of a member. The cluster lists no URL for a standby."""
    host, peer_port = addresses.split(member.peer_address)
    url = urlsplit(member.api_url)
    usual = folder.network()
    hosts = list(dict.fromkeys([host.lower(), url.hostname or host.lower()]))
    return NewNode(member.id, hosts), Network(url.port or usual.api_port, peer_port, usual.ipv6)


def _client_env_steps(folder: ClusterFolder, cluster: Cluster, former: list[str]) -> Iterator[Step]:
    """List the voters first, then the standbys. URLs of no node, such as a load balancer's, stay in front."""
    file = folder.path / client_env.NAME
    listed = client_env.urls(file)
    urls_by_node = {name: folder.urls(name) for name in folder.nodes}
    for member in cluster.nodes:
        if member.id in urls_by_node and member.id not in folder.joining:
            urls_by_node[member.id].append(member.api_url)  # differs while a new URL is not deployed yet
    for member in members_to_adopt(folder, cluster):
        node, network = _describe(folder, member)
        urls_by_node[member.id] = network.api_urls(node)
    standbys = {member.id for member in cluster.nodes if member.standby}
    standbys |= {name for name, joining in folder.joining.items() if joining.standby}
    urls = [url for url in listed if not any(url in own for own in urls_by_node.values())]
    members = {member.id for member in cluster.nodes}
    names = urls_by_node.keys() - set(former)
    for name in sorted(names, key=lambda name: (name in standbys, name not in members, name)):
        urls += [url for url in dict.fromkeys(urls_by_node[name]) if url in listed] or urls_by_node[name][:1]
    urls = list(dict.fromkeys(urls))
    if listed and urls != listed:
        description = f"set RAFTQ_URL={','.join(urls)} in {file}"
        yield Step(description, partial(client_env.set_value, file, "RAFTQ_URL", ",".join(urls)))
    old_ca = client_env.value(file, "RAFTQ_CA")
    ca = str(folder.path.absolute() / CA)
    if old_ca.startswith("/") and old_ca != ca and not Path(old_ca).exists():  # the folder was moved
        yield Step(f"set RAFTQ_CA={ca} in {file}", partial(client_env.set_value, file, "RAFTQ_CA", ca))
