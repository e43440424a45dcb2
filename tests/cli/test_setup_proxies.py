"""`raftq setup` reaches each node itself, and takes no other server's response for a node's."""

# ruff: noqa: F811 - fixtures

import re
from pathlib import Path

import pytest

from raftq.cli.setup import client_env, credentials, live_cluster, nightly_backup
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.http_probe import ProbeResponse
from tests.cli.setup_deploy_helpers import new, sites  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep

NODES = {f"n{number}": f"10.0.0.{number}" for number in (1, 2, 3)}


def advertise_proxy(folder):
    file = folder / "raftq.toml"
    file.write_text(re.sub(r"(?m)^api_url.*", 'api_url = "https://queue.example.com"', file.read_text()))


@pytest.mark.parametrize("by_hand", [False, True])
def test_certificates_are_renewed_on_nodes_that_advertise_one_proxy(sites, by_hand):
    for node, host in NODES.items():
        advertise_proxy(sites[host].etc if by_hand else Path("orders", node))
    if not by_hand:
        sites.setup("deploy orders --replace-settings")
    sites.setup("renew orders")
    sites.setup("deploy orders")
    for node, host in NODES.items():
        assert (sites[host].etc / f"{node}.crt").read_text() == Path("orders", node, f"{node}.crt").read_text()
        assert sites.config(host).public_url == "https://queue.example.com"
    assert client_env.urls(Path("orders/client.env")) == [f"https://{host}:7701" for host in NODES.values()]


def test_the_nightly_backup_finds_a_node_that_listens_on_one_address_behind_a_proxy(sites):
    sites.setup("deploy orders --nightly-backups")
    etc = sites["10.0.0.1"].etc
    advertise_proxy(etc)
    (etc / "raftq.toml").write_text((etc / "raftq.toml").read_text().replace("0.0.0.0:7701", "10.0.0.1:7701"))
    assert nightly_backup.working_token_id(etc) == nightly_backup.token_id(etc / "backup.token")


@pytest.mark.parametrize(("path", "status"), [("/v1/token", 401), ("/v1/cluster/backups", 404)])
def test_the_refusal_of_a_proxy_says_nothing_about_backups(sites, monkeypatch, path, status):
    sites.setup("deploy orders --nightly-backups")

    def request(method, url, *arguments, **options):
        if url.endswith(path):
            return ProbeResponse(status, None, '{"detail": "No."}')
        return sites.request(method, url, *arguments, **options)

    monkeypatch.setattr(http_probe, "request", request)
    assert sites.refuses("deploy orders", "is not the response of a node") is Exit.UNAVAILABLE


def test_a_single_node_is_deployed_behind_a_proxy_that_responds(new, monkeypatch):
    new.members["solo"] = {"n1": ("10.0.0.1", False)}
    new.setup("create solo n1=10.0.0.1")
    advertise_proxy(Path("solo/n1"))
    of_proxy = []

    def served_certificate(url):
        if url.hostname != "queue.example.com":
            return new.served_certificate(url)
        if not of_proxy:
            raise ConnectionRefusedError
        return of_proxy[0]

    monkeypatch.setattr(live_cluster, "_served_certificate", served_certificate)
    with pytest.raises(Fatal, match="cannot reach https://queue"):  # the URL may be mistyped
        new.setup("deploy solo")
    of_proxy += credentials.read_certificates(Path("orders/n2/n2.crt"))
    for command in ("deploy", "renew", "deploy", "status"):
        new.setup(f"{command} solo")
    assert (new["10.0.0.1"].etc / "n1.crt").read_text() == Path("solo/n1/n1.crt").read_text()
