"""The parameters of a chaos run, and checks that they are valid and that the cluster supports them."""

import shlex
from typing import Literal

import msgspec

from raftq.chaos.checkers import WORKLOADS, standby
from raftq.chaos.clusters.cluster import Capability, Cluster, Unsupported
from raftq.chaos.clusters.packets.layouts import ROUND_TRIPS, Layout
from raftq.chaos.nemeses import parse_nemesis
from raftq.chaos.nemeses.nemesis import Nemesis, Target

#: The loss also applies while a run sets up and drains its queues.
_LOSS_PERCENT_MAX = 10


class Plan(msgspec.Struct, kw_only=True, frozen=True):
    workload: str
    #: Names of nemeses with an optional target, for example `kill` or `kill:leader`.
    nemeses: tuple[str, ...]
    cluster: str
    seconds: float
    seed: int
    nodes: int = 3
    #: Faults continue until the clients have enqueued at least this many messages, or lines of a file.
    messages: int = 0
    #: Where clients send their requests: to any node, or only to followers.
    clients: Literal["any", "followers"] = "any"
    #: Version that the nodes start in: the Python interpreter of an older installation, or an older image.
    upgrade_from: str | None = None
    #: For a local cluster: a network of real packets, instead of TCP proxies.
    network: Layout | None = None
    #: For a cluster on other machines: node -> URL.
    urls: dict[str, str] = {}
    #: For a cluster on other machines: option name -> shell command that injects or undoes a fault.
    commands: dict[str, str] = {}

    @property
    def command(self) -> str:
        more = f" --messages {self.messages}" if self.messages else ""
        more += f" --clients {self.clients}" if self.clients != "any" else ""
        more += f" --upgrade-from {shlex.quote(self.upgrade_from)}" if self.upgrade_from else ""
        more += f" {self.network.flags}" if self.network else ""
        more += "".join(f" --node {node}={shlex.quote(url)}" for node, url in self.urls.items())
        more += "".join(f" --{name} {shlex.quote(command)}" for name, command in self.commands.items())
        return (
            f"raftq chaos run --cluster {self.cluster} --workload {self.workload} --nemesis {','.join(self.nemeses)} "
            f"--seconds {self.seconds:g} --seed {self.seed} --nodes {self.nodes}{more}"
        )


def parse_nemeses(plan: Plan) -> list[tuple[str, Nemesis, Target | None]]:
    """Return (name, nemesis, target) for each nemesis of the plan. Raises ValueError."""
    return [parse_nemesis(text) for text in plan.nemeses if text != "none"]


def wanted_capabilities(plan: Plan) -> set[Capability]:
    """Return the cluster capabilities that the plan's nemeses require or can use."""
    return {capability for _, nemesis, _ in parse_nemeses(plan) for capability in (*nemesis.needs, *nemesis.uses)}


def check_names(plan: Plan) -> None:
    """Check the names of the workload and the nemeses, and that the options fit them. Raises ValueError."""
    if plan.workload not in WORKLOADS:
        raise ValueError(f"there is no workload {plan.workload}: there are {', '.join(WORKLOADS)}")
    if plan.messages and plan.workload == "schedules":
        raise ValueError("--messages takes a workload whose clients enqueue: schedules does it by itself")
    if plan.workload == standby.NAME and (
        plan.cluster != "local" or any(name not in ("kill", "pause") for name, _, _ in parse_nemeses(plan))
    ):
        raise ValueError("the workload standby runs on a local cluster, with --nemesis none, kill or pause")
    wanted = wanted_capabilities(plan)
    if (plan.cluster == "remote") != bool(plan.urls) or (plan.commands and not plan.urls):
        raise ValueError("--cluster remote and the commands for it take each node's URL: --node n1=https://...")
    if plan.upgrade_from and "older" not in wanted:
        raise ValueError("--upgrade-from takes a nemesis that upgrades: --nemesis upgrade")
    if plan.network is not None:
        _check_network(plan.network, plan.cluster)


def _check_network(layout: Layout, cluster: str) -> None:
    if layout.name not in ROUND_TRIPS:
        raise ValueError(f"there is no network {layout.name}: there are {', '.join(ROUND_TRIPS)}")
    if not 0 <= layout.loss_percent <= _LOSS_PERCENT_MAX:
        raise ValueError(f"--loss-percent must be from 0 to {_LOSS_PERCENT_MAX}: for more, add --nemesis loss")
    if cluster != "local":
        raise ValueError("--network needs --cluster local")


def check_supported(plan: Plan, cluster: Cluster) -> None:
    """Raise Unsupported if the cluster cannot inject the faults of the plan."""
    for name, nemesis, _ in parse_nemeses(plan):
        if plan.nodes < nemesis.nodes:
            raise Unsupported(f"{name} takes {nemesis.nodes} nodes or more: --nodes {nemesis.nodes}")
        for capability in nemesis.needs:
            if why := cluster.why_unsupported(capability):
                raise Unsupported(f"{name} cannot run on a {cluster.kind} cluster: {why}")
