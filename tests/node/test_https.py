"""A node with certificates serves only HTTPS, uses renewed certificates at once, and reveals no secret in /proc.

The tests use a real node and real files.
"""

import socket
import ssl
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from raftq.common.node_process import last_line
from raftq.node.credentials import first_token, secret_file
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.exit_codes import Exit
from raftq.node.local.http_probe import Credentials, request
from raftq.node.local.local_credentials import new_secret
from raftq.node.local.polling import wait_until
from tests.node.conftest import Node, Settings

pytestmark = pytest.mark.slow

Start = Callable[..., Node]


@pytest.fixture
def authority(tmp_path: Path) -> CertificateAuthority:
    made = CertificateAuthority(tmp_path / "tls")
    made.issue("n1", [])
    return made


@pytest.fixture
def secured(settings: Settings, authority: CertificateAuthority, tmp_path: Path) -> tuple[Settings, Credentials]:
    """A node with all security settings, and what its client needs."""
    text, kept = first_token.generate()
    secret_file.write(tmp_path / "secret", new_secret())
    secret_file.write(tmp_path / "first.json", kept)
    files = {"cert": authority.certificate_path("n1"), "key": authority.key_path("n1"), "ca": authority.certificate}
    tls = {f"{side}_tls_{kind}": str(file) for side in ("api", "peer") for kind, file in files.items()}
    others = {"peer_secret_file": str(tmp_path / "secret"), "first_token_file": str(tmp_path / "first.json")}
    return settings.but(**tls, **others), Credentials(text, authority.certificate)


def https(settings: Settings) -> str:
    return settings.url.replace("http:", "https:")


def connected(settings: Settings, authority: CertificateAuthority) -> ssl.SSLSocket:
    host, port = settings["api-listen"].split(":")
    plain = socket.create_connection((host, int(port)), timeout=60)
    return ssl.create_default_context(cafile=authority.certificate).wrap_socket(plain, server_hostname=host)


def serves(connection: ssl.SSLSocket) -> bool:
    connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: n1\r\n\r\n")
    return b"200 OK" in connection.recv(4096)


def shown(settings: Settings, authority: CertificateAuthority) -> bytes:
    """Return the certificate that a new connection gets."""
    with connected(settings, authority) as connection:
        return connection.getpeercert(True) or b""


def test_a_new_certificate_is_for_new_connections_and_old_ones_go_on(
    start: Start, secured: tuple[Settings, Credentials], authority: CertificateAuthority
) -> None:
    settings, _ = secured
    node = start([*settings.flags, "--tokens"])
    node.wait_ready()
    old, before = connected(settings, authority), shown(settings, authority)
    assert serves(old)

    key = authority.key_path("n1").read_bytes()
    authority.key_path("n1").write_bytes(key[:100])
    authority.issue("n1", ["n1.example"])
    now = ssl.PEM_cert_to_DER_cert(authority.certificate_path("n1").read_text())
    assert now != before
    wait_until(lambda: shown(settings, authority) == now, 90, "the new certificate")
    assert serves(old)
    assert old.getpeercert(True) == before
    old.close()
    node.process.terminate()
    code, lines = node.end()
    assert code == Exit.STOPPED
    assert any("certificates changed" in line for line in lines)


def test_a_key_that_does_not_fit_changes_nothing_and_is_reported(
    start: Start, secured: tuple[Settings, Credentials], authority: CertificateAuthority
) -> None:
    settings, _ = secured
    node = start([*settings.flags, "--tokens"])
    node.wait_ready()
    before = shown(settings, authority)
    authority.issue("n2", [])
    authority.key_path("n1").write_bytes(authority.key_path("n2").read_bytes())
    wait_until(lambda: "still in use" in node.log.read_text(), 90, "the report")
    assert "is not the key of" in last_line(node.log)
    assert shown(settings, authority) == before


def test_nothing_answers_without_tls_or_below_its_version_1_2(
    start: Start, secured: tuple[Settings, Credentials], authority: CertificateAuthority
) -> None:
    settings, access = secured
    node = start([*settings.flags, "--tokens"])
    node.wait_ready()
    with pytest.raises(OSError, match="gave no complete answer"):
        request("GET", f"{settings.url}/healthz")
    host, port = settings["api-listen"].split(":")
    old = ssl.create_default_context(cafile=authority.certificate)
    with pytest.warns(DeprecationWarning, match="TLSv1"):
        old.minimum_version, old.maximum_version = ssl.TLSVersion.TLSv1, ssl.TLSVersion.TLSv1_1
    with socket.create_connection((host, int(port)), timeout=60) as plain, pytest.raises(ssl.SSLError):
        old.wrap_socket(plain, server_hostname=host)
    assert request("GET", f"{https(settings)}/healthz", credentials=access).status == 200
    node.process.terminate()
    code, lines = node.end()
    assert code == Exit.STOPPED
    assert not any("raceback" in line or '"error"' in line for line in lines), lines


@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
def test_no_secret_is_in_the_command_line_the_environment_the_log_or_an_answer(
    start: Start, secured: tuple[Settings, Credentials], tmp_path: Path
) -> None:
    settings, access = secured
    assert access.token is not None
    hidden = [access.token.split("_", 2)[2][:20], (tmp_path / "secret").read_text().strip()[:20]]
    node = start([*settings.flags, "--tokens", "--log-level=debug"])
    node.wait_ready()
    wait_until(
        lambda: request("GET", f"{https(settings)}/v1/cluster", credentials=access).status == 200, 90, "the token"
    )
    texts = [Path(f"/proc/{node.process.pid}/{name}").read_text() for name in ("cmdline", "environ")]
    nearly = access._replace(token=access.token[:-1] + ("A" if access.token[-1] != "A" else "B"))
    for path in ("/metrics", "/v1/cluster", "/v1/tokens", "/v1/nothing", f"/q/{access.token}?wait=x"):
        texts += [
            request("GET", https(settings) + path, credentials=shown_with).text for shown_with in (access, nearly)
        ]
    texts.append(
        request("POST", f"{https(settings)}/v1/tokens", f'{{"name": "{access.token}"}}', credentials=access).text
    )
    node.process.terminate()
    code, lines = node.end()
    assert code == Exit.STOPPED
    assert [text for text in [*texts, *lines] for secret in hidden if secret in text] == []


def test_a_first_token_that_was_revoked_does_not_come_back(start: Start, secured: tuple[Settings, Credentials]) -> None:
    settings, access = secured
    url = f"{https(settings)}/v1/tokens"
    for _ in range(2):
        node = start([*settings.flags, "--tokens"])
        node.wait_ready()
        if _ == 0:
            wait_until(lambda: request("GET", url, credentials=access).status == 200, 90, "the token")
            [first] = request("GET", url, credentials=access).json()["tokens"]
            assert request("DELETE", f"{url}/{first['id']}", credentials=access).status == 204
        assert request("GET", url, credentials=access).status == 401
        node.process.terminate()
        assert node.end()[0] == Exit.STOPPED
