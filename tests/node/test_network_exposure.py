"""A node that strangers could reach starts only if it authenticates peers and clients, or if `insecure` is set.

The tests check the rule alone, and real processes on all interfaces of this machine.
"""

import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftq.node import listen_sockets, network_exposure
from raftq.node.credentials import first_token, secret_file
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.local_credentials import new_secret
from raftq.node.local.polling import wait_until
from raftq.node.settings.config import Config
from tests.node.conftest import Node, Settings

Start = Callable[..., Node]
OPEN = {"api_listen": "0.0.0.0:7701", "peer_listen": "127.0.0.1:8701"}
KNOWN = {"peer_secret_file": "secret", "tokens": True}


def config(**settings: Any) -> Config:
    return Config(node_id="n1", cluster_id="c1", data=Path("/data"), **settings)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:1"])
def test_on_loopback_nothing_is_needed(address: str) -> None:
    settings = config(api_listen=address, peer_listen=address)
    assert (network_exposure.refusal_reason(settings), network_exposure.warnings(settings)) == (None, [])


@pytest.mark.parametrize("address", ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "[2001:db8::1]:1", "[::ffff:192.0.2.1]:1"])
@pytest.mark.parametrize("setting", ["api_listen", "peer_listen"])
def test_other_addresses_need_authentication_of_peers_and_clients(setting: str, address: str) -> None:
    refusal = network_exposure.refusal_reason(config(**{setting: address})) or ""
    assert refusal.startswith(f"{setting} {address} can be reached from other machines")
    for words in ("no cluster secret and no tokens", "--peer-secret-file", "--tokens", "--insecure", "127.0.0.1"):
        assert words in refusal
    assert network_exposure.refusal_reason(config(**{setting: address}, **KNOWN)) is None
    tls = {"peer_tls_cert": "c", "peer_tls_key": "k", "peer_tls_ca": "a", "tokens": True}
    assert network_exposure.refusal_reason(config(**{setting: address}, **tls)) is None
    assert network_exposure.refusal_reason(config(**{setting: address}, insecure=True)) is None


def test_the_refusal_names_what_is_missing() -> None:
    no_tokens = network_exposure.refusal_reason(config(**OPEN, peer_secret_file="secret")) or ""
    assert ("no tokens" in no_tokens, "no cluster secret" in no_tokens) == (True, False)
    no_secret = network_exposure.refusal_reason(config(**OPEN, tokens=True)) or ""
    assert ("no tokens" in no_secret, "no cluster secret" in no_secret) == (False, True)


def test_a_name_that_resolves_to_another_address_is_not_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 1)) for host in ("127.0.0.1", "192.0.2.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_named: found)
    assert "api_listen n1:1" in (network_exposure.refusal_reason(config(api_listen="n1:1")) or "")


def test_warns_of_traffic_that_others_can_read() -> None:
    plain = network_exposure.warnings(config(**OPEN, **KNOWN))
    for words, line in zip(("plain HTTP", "nodes speak without TLS"), plain, strict=True):
        assert words in line
    tls = {f"{side}_tls_{kind}": "file" for side in ("api", "peer") for kind in ("cert", "key", "ca")}
    assert network_exposure.warnings(config(**OPEN, **KNOWN, **tls)) == []
    assert "insecure" in network_exposure.warnings(config(**OPEN, insecure=True))[0]


def test_localhost_is_served_at_its_ipv4_address(monkeypatch: pytest.MonkeyPatch) -> None:
    six = (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", 0, 0, 0))
    four = (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_named: [six, four])
    with listen_sockets.bind("localhost:0", "api_listen") as bound:
        assert bound.getsockname()[0] == "127.0.0.1"


def test_any_other_name_is_served_at_the_address_that_the_system_prefers(monkeypatch: pytest.MonkeyPatch) -> None:
    foreign = (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("2001:db8::1", 0, 0, 0))
    four = (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_args, **_named: [foreign, four])
    with pytest.raises(Fatal, match=r"cannot listen on node\.example:0"):
        listen_sockets.bind("node.example:0", "api_listen")


def opened(settings: Settings) -> Settings:
    port = settings["api-listen"].rpartition(":")[2]
    return settings.but(api_listen=f"0.0.0.0:{port}", api_url=settings.url)


@pytest.mark.slow
def test_a_process_on_every_interface_refuses_with_one_line(start: Start, settings: Settings, tmp_path: Path) -> None:
    code, lines = start(opened(settings).flags).end()
    assert (code, len(lines)) == (Exit.CONFIG, 1)
    assert "no cluster secret and no tokens" in lines[0]
    assert not Path(settings["data"]).exists()
    secret_file.write(tmp_path / "secret", new_secret())
    code, lines = start(opened(settings).but(peer_secret_file=str(tmp_path / "secret")).flags).end()
    assert (code, len(lines), "no tokens" in lines[0]) == (Exit.CONFIG, 1, True)


@pytest.mark.slow
def test_an_insecure_node_starts_with_a_warning(start: Start, settings: Settings) -> None:
    node = start([*opened(settings).flags, "--insecure"])
    node.wait_ready()
    assert http_probe.request("POST", f"{settings.url}/q/jobs", '"hello"').status == 201
    node.process.terminate()
    code, lines = node.end()
    assert code == Exit.STOPPED
    assert any("insecure: api_listen" in line for line in lines)


@pytest.mark.slow
def test_a_node_with_a_secret_and_tokens_starts(start: Start, settings: Settings, tmp_path: Path) -> None:
    text, kept = first_token.generate()
    secret_file.write(tmp_path / "secret", new_secret())
    secret_file.write(tmp_path / "first", kept)
    given = opened(settings).but(peer_secret_file=str(tmp_path / "secret"), first_token_file=str(tmp_path / "first"))
    node = start([*given.flags, "--tokens"])
    node.wait_ready()
    assert http_probe.request("POST", f"{settings.url}/q/jobs", '"hello"').status == 401

    def enqueue() -> bool:
        credentials = http_probe.Credentials(text)
        return http_probe.request("POST", f"{settings.url}/q/jobs", '"hello"', credentials=credentials).status == 201

    wait_until(enqueue, 90, "the first token to be taken")
    node.process.terminate()
    assert node.end()[0] == Exit.STOPPED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "content", "mode", "words"),
    [
        ("peer-secret-file", None, 0o600, "cannot read"),
        ("peer-secret-file", b"x" * 31, 0o600, "holds 31 bytes"),
        ("peer-secret-file", b"x" * 32 + b"\n", 0o604, "every user of this machine can read"),
        ("first-token-file", None, 0o600, "cannot read"),
        ("first-token-file", b"rq_something", 0o600, "is not what `raftq tokens first"),
    ],
)
def test_a_file_that_cannot_be_used_is_named(
    start: Start, settings: Settings, tmp_path: Path, setting: str, content: bytes | None, mode: int, words: str
) -> None:
    file = tmp_path / "file"
    if content is not None:
        secret_file.write(file, content)
        file.chmod(mode)
    code, lines = start([*settings.flags, f"--{setting}={file}"]).end()
    assert (code, len(lines)) == (Exit.CONFIG, 1), lines
    assert setting.replace("-", "_") in lines[0]
    assert words in lines[0]
    assert content is None or content.decode() not in lines[0]
