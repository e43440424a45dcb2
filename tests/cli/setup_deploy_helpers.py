import functools
import json
from contextlib import ExitStack, contextmanager
from urllib.parse import urlsplit

import msgspec
import pytest
from cryptography import x509

from raftq import __version__
from raftq.cli.main import run
from raftq.cli.setup import agent, live_cluster, node_folder, ports, ssh
from raftq.common.restart_safety import Lag, why_needed
from raftq.node.credentials import cluster_secrets
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.http_probe import ProbeResponse
from raftq.node.settings import config_file
from tests.cli.fake_backup_routes import FakeBackupRoutes, problem
from tests.cli.fake_machine import FakeMachine


class Sites:
    """Machines by their address. A running node loads its files at once, and every cluster has a leader."""

    def __init__(self, root, capsys):
        self.root, self.capsys, self.machines, self.unreachable = root, capsys, {}, set()
        #: Cluster id -> node -> (host, whether it is a standby).
        self.members = {"orders": {f"n{n}": (f"10.0.0.{n}", False) for n in (1, 2, 3)}}
        self.changes, self.old_aws_keys, self.token = [], [], None
        #: The hosts whose nodes serve no clients, because a recovery has replaced their cluster.
        self.replaced = set()
        #: Cluster id -> the recoveries from which that cluster descends.
        self.recoveries = {}
        self.computer = FakeMachine(root / "computer")
        #: The names of the files that each host was sent.
        self.received = {}
        #: By host: the release that its agent reports, and the release that its node runs.
        self.installed_versions, self.running_versions = {}, {}
        self.backups = FakeBackupRoutes()

    def __getitem__(self, host):
        if host not in self.machines:
            self.machines[host] = FakeMachine(self.root / host)
        return self.machines[host]

    def setup(self, arguments):
        self.capsys.readouterr()
        assert run(["setup", *arguments.split()]) == 0
        return self.capsys.readouterr().out

    def refuses(self, arguments, reason):
        """Check that the command fails, and changes no machine and no cluster. Return the exit code."""
        before = self.state()
        with pytest.raises(Fatal, match=reason) as raised:
            self.setup(arguments)
        assert self.state() == before
        return raised.value.code

    def state(self):
        running = {host for host, machine in self.machines.items() if "active" in machine.states}
        return contents(self.root), running, list(self.changes)

    def recover(self, host, cluster_id):
        file, config = self[host].etc / "raftq.toml", self.config(host)
        file.write_text(config_file.with_single_member(file.read_text(), cluster_id, config.node_id, f"{host}:8701"))
        self.members[cluster_id] = {config.node_id: (host, False)}

    def config(self, host):
        is_up = host not in self.unreachable and "active" in self[host].states
        return load_settings(self[host].etc, (self[host].etc / "raftq.toml").read_text()) if is_up else None

    @contextmanager
    def session(self, _ssh, host, request):
        self.received.setdefault(host, set()).update(request.files)
        if host in self.unreachable:
            raise Fatal(Exit.UNAVAILABLE, "ssh failed")
        with ExitStack() as sockets:
            response = agent.serve(
                msgspec.json.decode(msgspec.json.encode(request), type=agent.Request), self[host], sockets
            )
            response.version = self.installed_versions.get(host, response.version)
            yield response

    def served_certificate(self, url):
        file = self[url.hostname].etc / f"{self.config(url.hostname).node_id}.crt"
        return x509.load_pem_x509_certificate(file.read_bytes())

    def request(self, method, url, body=None, *, credentials, **_):
        host, path = urlsplit(url).hostname, urlsplit(url).path
        assert host is not None
        if (config := self.config(host)) is None or not config.api_listen.endswith(f":{urlsplit(url).port}"):
            raise ConnectionRefusedError
        if credentials.ca_file and not authorities(self[host].etc / "ca.crt") & authorities(credentials.ca_file):
            raise OSError("certificate verify failed")
        members = self.members[config.cluster_id]
        if members.get(config.node_id, [""])[0] != host or (self[host].data / "wiped").exists():
            return problem("not-formed")
        if self.token not in (None, credentials.token):
            return problem("unauthorized", "The token was revoked.")
        if response := self.backups.respond(method, path, body, credentials.token):
            return response
        if method == "POST":
            change = json.loads(body)
            self.changes.append(change)
            is_standby = members.pop(change["replaces"])[1] if change["replaces"] else change.get("standby", False)
            members[change["id"]] = (new_host := change["peer_address"].removesuffix(":8701"), is_standby)
            (self[new_host].data / "wiped").unlink(missing_ok=True)
            return ProbeResponse(202, None, "{}")
        content = self._read(path, config.cluster_id)
        if host in self.replaced:
            content["nodes"] = [node | {"api_url": ""} for node in content["nodes"]]
        return ProbeResponse(200, None, json.dumps(content))

    def _read(self, path, cluster_id):
        members = self.members[cluster_id]
        up = [
            node
            for node, (host, _) in members.items()
            if (config := self.config(host)) and config.cluster_id == cluster_id
            if not (self[host].data / "wiped").exists()
        ]
        voters = [node for node, (_, is_standby) in members.items() if not is_standby]
        if path.endswith("restarts"):
            reasons = {node: why_needed(node, {v: Lag(0, 0) if v in up else None for v in voters}) for node in members}
            return {"nodes": [{"node": node, "safe": not why, "reason": why} for node, why in reasons.items()]}
        if path.endswith("secrets"):
            loaded = {node: cluster_secrets.read(self[members[node][0]].etc / "secret") for node in up}
            same = {"problem": "", "old_aws_keys": self.old_aws_keys}
            nodes = [{"node": n, "stage": s.stage, "fingerprints": s.fingerprints, **same} for n, s in loaded.items()]
            return {"nodes": nodes, "silent_nodes": [node for node in members if node not in up]}
        nodes = [
            {
                "id": node,
                "api_url": "" if is_standby or node not in up else self.config(host).public_url,
                "peer_address": f"{host}:8701",
                "version": self.running_versions.get(host, __version__) if node in up else None,
            }
            | {"voter": not is_standby, "standby": is_standby, "reachable": node in up, "lag_seconds": 0}
            for node, (host, is_standby) in members.items()
        ]
        leader = next((v for v in voters if v in up), None)
        recoveries = [msgspec.structs.asdict(item) for item in self.recoveries.get(cluster_id, [])]
        return {"cluster_id": cluster_id, "leader": leader, "nodes": nodes, "recoveries": recoveries}


@functools.cache
def load_settings(folder, _text):
    return node_folder.load_settings(folder)


def authorities(file):
    return set(x509.load_pem_x509_certificates(file.read_bytes()))


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def new(tmp_path, monkeypatch, capsys):
    sites = Sites(tmp_path / "machines", capsys)
    monkeypatch.chdir(tmp_path)
    for name in ("SUDO_UID", "RAFTQ_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(ssh, "session", sites.session)
    monkeypatch.setattr(ports, "connection_failures", sites.computer.connection_failures)
    monkeypatch.setattr(http_probe, "request", sites.request)
    monkeypatch.setattr(live_cluster, "_served_certificate", sites.served_certificate)
    monkeypatch.setattr(live_cluster, "WAIT_SECONDS", -1)
    sites.setup("create orders n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3")
    for number in (1, 2, 3):
        assert sites[f"10.0.0.{number}"]
    return sites


@pytest.fixture
def sites(new):
    new.setup("deploy orders")
    return new
