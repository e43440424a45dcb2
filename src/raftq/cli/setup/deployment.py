"""Brings the machines and the cluster to the state that a set-up folder describes, one node at a time.

A deployment first inspects all machines, and changes nothing if that shows a problem. Each later step is derived from
the current state, so a repeated deployment completes an interrupted one. Members come before joining nodes: a member
refuses the outdated secret of an old copy of the folder, but a new machine cannot know.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import msgspec

from raftq.cli.common.copy_progress import CopyStatus
from raftq.cli.common.output import echo
from raftq.cli.setup import client_env, credentials, folder_sync, live_cluster, ssh
from raftq.cli.setup.agent import InstalledNode, Request
from raftq.cli.setup.backup_deployment import BackupDeployment
from raftq.cli.setup.cluster_folder import ClusterFolder
from raftq.cli.setup.installation import Step
from raftq.cli.setup.live_cluster import LiveCluster, find_member, wait_while
from raftq.cli.setup.machine_checks import MachineChecks
from raftq.cli.setup.network_check import NetworkCheck
from raftq.cli.setup.node_folder import BACKUP_TOKEN, SETTINGS
from raftq.client.models import Cluster, Restarts
from raftq.node.exit_codes import Exit, Fatal

#: A standby has caught up when its lag is at most this.
_CAUGHT_UP_SECONDS = 2.0
_ADDRESS_SETTINGS = frozenset({"api_listen", "api_url", "peer_listen", "peer_address"})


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
    #: None keeps nightly backups on or off.
    nightly_backups: bool | None = None


class Deployment:
    """The methods raise Fatal, UnusableFile and OSError."""

    def __init__(self, folder: ClusterFolder, options: Options) -> None:
        self._folder = folder
        self._options = options
        self.cluster = LiveCluster(folder)
        #: The release that the agent of each inspected machine has reported.
        self._versions: dict[str, str] = {}
        self._withholds_backup_token = False
        if unknown := [name for name in options.skip if name not in folder.nodes]:
            raise Fatal(Exit.USAGE, f"{folder.path} has no node {unknown[0]}: its nodes are {', '.join(folder.nodes)}")

    def run(self) -> None:
        folder = self._folder
        options = self._options
        views, before, installed = self._survey()
        if before is None and any(node and "api_url" in node.different_settings for node in installed.values()):
            views, before, installed = self._survey()  # now also at the URLs that the machines have reported
        checks = MachineChecks(folder, self.cluster, before, views, move_aside=options.move_aside)
        checks.check_hosts(installed)
        if options.start:
            checks.check_releases({name: self._versions[name] for name in installed})
        replaced = {name for name, node in installed.items() if node and checks.must_move(name, node)}
        kept = {name: node for name, node in installed.items() if node and name not in replaced}
        folder_sync.require_one_cluster(folder, {name: node.cluster_id for name, node in kept.items()})
        checks.check_trust(list(installed), kept)
        checks.check_retired_cas(kept)
        if options.skip and checks.changes_ca(kept):
            echo(
                f"warning: the CA changes without {', '.join(options.skip)}. A node that misses a step may be cut "
                "off at its next connection: deploy to it before the next step"
            )
        if not options.remove_names:
            checks.check_names(kept)
        # The folder may never have seen the cluster run. A joining node has its record even before the first start.
        members = [node for name, node in kept.items() if name not in folder.joining]
        if before is None and any(node.has_recorded_cluster for node in members):
            self._run_steps(folder_sync.record_steps(folder, folder.cluster_id(), list(folder.nodes)))
        self._check_network(list(installed), kept, has_leader=before is not None)
        if before is not None:
            folder_sync.warn_of_unknown_members(folder, before)
            for member in folder_sync.members_to_adopt(folder, before):  # only a dry run has not written their folders
                echo(f"{member.id} ({member.peer_address}):\n  would install its files, including the cluster secret")
        self._withholds_backup_token = before is not None and options.start and self._backups([]).will_replace_token()
        for name, node in installed.items():
            echo(f"{name} ({self._folder.host(name)}):")
            if node and name in replaced and checks.is_of_old_site(node):
                echo(
                    f"  warning: the data of {node.cluster_id} may have messages that {folder.cluster_id()} lacks, and "
                    'they are not copied. Before you delete it, follow "Bring over stranded messages" in '
                    "docs/operating/old-site.md"
                )
            with self._errors_of(name):
                self._deploy(name, kept.get(name), before, move_aside=name in replaced)
        if options.dry_run:
            if before is not None and options.start:
                self._deploy_backups(list(installed))
            elif options.nightly_backups is not None:
                echo(f"would turn nightly backups {'on' if options.nightly_backups else 'off'}")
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

    def _survey(self) -> tuple[dict[str, Cluster], Cluster | None, dict[str, InstalledNode | None]]:
        """Update the folder. Return the nodes' views of the cluster, the leader's view, and what is installed."""
        folder = self._folder
        views = self.cluster.survey(self._selected_nodes())
        folder_sync.require_one_cluster(folder, {name: view.cluster_id for name, view in views.items()})
        before = self.cluster.leader_view(folder.cluster_id(), views)
        if before is not None:
            self._run_steps(folder_sync.plan(folder, before))
        elif (refusal := self.cluster.refusal()) is not None:
            raise refusal
        former = folder_sync.former_nodes(folder, before) if before else []  # only a dry run still has their folders
        installed = {name: self.inspect(name) for name in self._selected_nodes() if name not in former}
        return views, before, installed

    def _check_network(self, names: list[str], kept: dict[str, InstalledNode], *, has_leader: bool) -> None:
        """Check the connections that are not known to work. A partition must not hold up a renewal of certificates."""
        folder = self._folder
        options = self._options
        moving = {name for name, node in kept.items() if _ADDRESS_SETTINGS.intersection(node.different_settings)}
        if not options.replace_settings:  # the folder does not have the addresses that these nodes keep
            names = [name for name in names if name not in moving]
        is_new = not (has_leader or folder.has_run())
        changed = [name for name in names if is_new or name not in kept or name in moving or name in folder.joining]
        if not changed:
            return
        check = NetworkCheck(folder, options.ssh)
        running = [name for name, node in kept.items() if node.is_running]
        problems = check.problems(names, changed, running)
        if problems and options.start:
            lines = ["no machine was changed, because the nodes would not work:", *problems]
            if is_new:
                lines.append('To correct a host, follow "Start again" in docs/operating/machines.md')
            raise Fatal(Exit.NOT_READY, "\n  ".join(lines))
        for problem in problems:  # the firewall may be closed on purpose until the nodes start
            echo(f"warning: {problem}")

    def _deploy(self, name: str, old: InstalledNode | None, cluster: Cluster | None, *, move_aside: bool) -> None:
        folder = self._folder
        options = self._options
        is_changed = bool(old and options.replace_settings and old.different_settings)
        restart = bool(old and old.is_running and (options.restart or is_changed))
        if restart:
            self._wait_for_safe_restart(name)
        if not options.dry_run:
            folder.copy_shared_files(name)
        files = folder.files_of(name)
        if self._withholds_backup_token:
            del files[BACKUP_TOKEN]
        request = Request(
            label=str(folder.path / name),
            files=files,
            install=True,
            dry_run=options.dry_run,
            start=options.start,
            restart=restart,
            replace_settings=options.replace_settings,
            move_aside=move_aside,
        )
        try:
            self._install(name, request, has_leader=cluster is not None)
        except Fatal as error:
            if old and restart and is_changed and not options.dry_run and self._restore_settings(name, old, request):
                raise Fatal(error.code, f"{error}. The node runs with its previous settings again") from error
            raise
        if old and is_changed and not options.dry_run:
            client_env.replace_urls(folder.path / client_env.NAME, old.api_urls, folder.urls(name))

    def _restore_settings(self, name: str, old: InstalledNode, request: Request) -> bool:
        """Undo a change of the settings after which the node has failed. Return whether that was done."""
        try:
            if not old.settings or (node := self.inspect(name)) is None or node.settings == old.settings:
                return False
            echo("  the node does not work with the new settings, so restore the previous ones")
            self._call(name, msgspec.structs.replace(request, files=request.files | {SETTINGS: old.settings}))
        except Fatal as error:
            echo(f"  warning: cannot restore the previous settings: {error}")
            return False
        return True

    def _install(self, name: str, request: Request, *, has_leader: bool) -> None:
        folder = self._folder
        options = self._options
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
        elif has_leader or request.restart:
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
            is_served = self.cluster.serves_certificate(name, wanted)
        except OSError as error:
            url = ",".join(self.cluster.urls(name))
            return f"this computer cannot reach {url} ({error}): check the address and the firewall"
        return "" if is_served else "the node does not serve the installed certificate: see sudo journalctl -u raftq"

    def _membership_obstacle(self, name: str) -> str:
        member = find_member(self.cluster.wait_for_leader(), name)
        if member is not None and member.reachable:
            return ""
        return (
            "the node runs, but the leader has no contact with it: check that its peer port is open, and see "
            f"sudo journalctl -u raftq. If it has lost its data, run raftq cluster replace {name} {name}"
        )

    def _join(self, name: str) -> None:
        joining = self._folder.joining[name]
        address = self._folder.nodes[name].public_peer_address
        cluster = self.cluster.wait_for_leader()
        replaces = joining.replaces if find_member(cluster, joining.replaces) else None
        # A node that has data has been added before. Replacing it again would discard that data.
        if find_member(cluster, name) is None or (replaces == name and self.cluster.is_empty(name)):
            standby = joining.standby and replaces is None
            role = " as a standby" if standby else ""
            if replaces:
                role = f" in place of {replaces}"
            echo(f"  add {name} to the cluster{role}")
            body = {"id": name, "peer_address": address, "replaces": replaces} | ({"standby": True} if standby else {})
            self.cluster.call_leader("POST", "/v1/cluster/nodes", dict, body)
        deadline = time.monotonic() + live_cluster.WAIT_SECONDS
        copy = CopyStatus()
        shown = ""
        while True:
            cluster = self.cluster.wait_for_leader()
            member = find_member(cluster, name)
            if member is not None and member.reachable and not member.disk_low:
                has_caught_up = member.lag_seconds is not None and member.lag_seconds <= _CAUGHT_UP_SECONDS
                if (member.voter or has_caught_up) and (replaces == name or find_member(cluster, replaces) is None):
                    break
                deadline = time.monotonic() + live_cluster.WAIT_SECONDS  # loading a snapshot may take long
                if (line := copy.line(member)) not in ("", shown):
                    shown = line
                    echo(f"  {line}")
            if time.monotonic() > deadline:
                problem = "is short of disk space" if member and member.disk_low else f"is not reachable at {address}"
                raise Fatal(Exit.NOT_READY, f"the node {problem}: see sudo journalctl -u raftq, and deploy again")
            time.sleep(live_cluster.POLL_SECONDS)
        self._folder.mark_joined(name)
        echo(f"  {name} {'votes' if member.voter else 'has caught up'}")

    def _finish(self, names: list[str]) -> None:
        for name in names:
            with self._errors_of(name):
                wait_while(partial(self._membership_obstacle, name))
        cluster = self.cluster.wait_for_leader()
        self._run_steps(folder_sync.plan(self._folder, cluster))
        self._deploy_backups([name for name in names if name in self._folder.nodes])
        voters = [member for member in cluster.nodes if member.voter]
        urls = [self._folder.nodes[member.id].public_url for member in voters if member.id in self._folder.nodes]
        echo(f"the cluster {cluster.cluster_id} runs at {','.join(url.partition(',')[0] for url in urls)}")
        if len(voters) < 3:
            echo("warning: a cluster of fewer than three voters stops when one of them fails")
        if left_out := [name for name in self._folder.nodes if name not in names]:
            echo(f"warning: not deployed: {', '.join(left_out)}")

    def _deploy_backups(self, names: list[str]) -> None:
        self._backups(names).run(self._options.nightly_backups, dry_run=self._options.dry_run)

    def _backups(self, names: list[str]) -> BackupDeployment:
        def call_agent(name: str, request: Request) -> InstalledNode | None:
            with self._errors_of(name):
                return self._call(name, request)

        return BackupDeployment(self._folder, self.cluster, names, call_agent)

    def _run_steps(self, steps: list[Step]) -> None:
        for step in steps:
            echo(f"would {step.description}" if self._options.dry_run else step.description)
            if not self._options.dry_run:
                step.run()

    def _call(self, name: str, request: Request) -> InstalledNode | None:
        try:
            response = ssh.call(self._options.ssh, self._folder.host(name), request)
        except Fatal as error:
            if error.code is not Exit.UNAVAILABLE:
                raise
            advice = f"add --skip {name}" if self._options.can_skip else "start it, or remove its node from the cluster"
            raise Fatal(error.code, f"{error}. If the machine is down, {advice}") from error
        for line in response.lines:
            echo(f"  {line}")
        if response.error:
            raise Fatal(next((code for code in Exit if code == response.exit_code), Exit.CONFIG), response.error)
        self._versions[name] = response.version
        if response.node is not None and response.node.node_id == name:
            self.cluster.installed_urls[name] = response.node.api_urls
        return response.node

    @contextmanager
    def _errors_of(self, name: str) -> Iterator[None]:
        try:
            yield
        except Fatal as error:
            raise Fatal(error.code, f"{name}: {error}") from error
