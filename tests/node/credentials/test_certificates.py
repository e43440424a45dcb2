"""Connections always use the current, complete content of the certificate files.

The tests make real handshakes in memory. The certificates come from a test authority, and their files are replaced.
"""

import logging
import os
import shutil
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from structlog.testing import capture_logs

from raftq.node.credentials import cluster_secrets, secret_file
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.credentials.certificates import Certificates, TlsFiles
from raftq.node.credentials.secret_file import UnusableFile
from tests.replication import certificates
from tests.replication.certificates import shaken


@pytest.fixture
def authority(tmp_path: Path) -> CertificateAuthority:
    made = CertificateAuthority(tmp_path / "ca")
    made.issue("n1", ["n1.example", "10.0.0.1"])
    return made


def files(authority: CertificateAuthority, side: str = "api") -> TlsFiles:
    return TlsFiles(side, authority.certificate_path("n1"), authority.key_path("n1"), authority.certificate)  # type: ignore[arg-type]


def serial(authority: CertificateAuthority, node: str = "n1") -> bytes:
    return ssl.PEM_cert_to_DER_cert(authority.certificate_path(node).read_text())


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "n1.example", "10.0.0.1"])
def test_a_client_that_trusts_the_authority_reaches_each_name_of_the_node(
    authority: CertificateAuthority, host: str
) -> None:
    side = Certificates(files(authority), mutual=False)
    assert shaken(side.listener_context(), side.client_context(), host) == (serial(authority), b"")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_certificates_saved_by_windows_are_used(authority: CertificateAuthority, encoding: str) -> None:
    for path in filter(None, files(authority)[1:]):
        assert isinstance(path, Path)
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode(encoding))
    side = Certificates(files(authority, "peer"), mutual=True)
    assert all(shaken(side.server_context(), side.client_context()))


def test_a_client_refuses_another_name_and_another_authority(authority: CertificateAuthority, tmp_path: Path) -> None:
    side = Certificates(files(authority), mutual=False)
    with pytest.raises(ssl.SSLCertVerificationError):
        shaken(side.listener_context(), side.client_context(), "elsewhere.example")
    other = CertificateAuthority(tmp_path / "other")
    with pytest.raises(ssl.SSLCertVerificationError):
        shaken(side.listener_context(), ssl.create_default_context(cafile=other.certificate))


def test_a_new_certificate_is_used_for_new_connections(authority: CertificateAuthority) -> None:
    side = Certificates(files(authority), mutual=False)
    server = side.listener_context()
    before = serial(authority)
    authority.issue("n1", ["n1.example"])
    assert shaken(server, side.client_context())[0] == before
    side.poll()
    assert shaken(server, side.client_context())[0] == serial(authority) != before
    assert shaken(side.server_context(), side.client_context())[0] == serial(authority)


def test_a_client_that_names_no_server_gets_the_new_certificate_too(authority: CertificateAuthority) -> None:
    side = Certificates(files(authority), mutual=False)
    server = side.listener_context()
    authority.issue("n1", [])
    side.poll()
    client = ssl.create_default_context(cafile=authority.certificate)
    client.check_hostname = False
    assert shaken(server, client, None)[0] == serial(authority)


@pytest.mark.sweep
@pytest.mark.parametrize("broken", ["cert", "key", "both", "half", "gone", "open"])
def test_unusable_files_change_nothing_and_are_reported(authority: CertificateAuthority, broken: str) -> None:
    side = Certificates(files(authority), mutual=True)
    before = serial(authority)
    cert, key = authority.certificate_path("n1"), authority.key_path("n1")
    authority.issue("n2", [])
    match broken:
        case "cert":
            shutil.copy(authority.certificate_path("n2"), cert)
        case "key":
            shutil.copy(authority.key_path("n2"), key)
        case "both":
            cert.write_text("no certificate")
            key.write_text("no key")
        case "half":
            cert.write_text(cert.read_text()[:200])
        case "gone":
            cert.unlink()
        case _:
            key.chmod(0o644)
    with capture_logs() as logs:
        side.poll()
        side.poll()
    assert [(line["log_level"], "still in use" in line["event"]) for line in logs] == [("error", True)]
    assert shaken(side.server_context(), side.client_context())[0] == before
    authority.issue("n1", [])
    with capture_logs() as logs:
        side.poll()
    assert [line["event"] for line in logs] == ["certificates changed"]
    assert shaken(side.server_context(), side.client_context())[0] == serial(authority)


def test_between_nodes_both_sides_show_a_certificate(authority: CertificateAuthority) -> None:
    side = Certificates(files(authority, "peer"), mutual=True)
    assert shaken(side.server_context(), side.client_context()) == (serial(authority), serial(authority))
    stranger = ssl.create_default_context(cafile=authority.certificate)
    with pytest.raises(ssl.SSLError):
        shaken(side.server_context(), stranger)


def test_only_the_new_authority_is_trusted_after_a_change(authority: CertificateAuthority, tmp_path: Path) -> None:
    mine = Certificates(files(authority, "peer"), mutual=True)
    other = CertificateAuthority(tmp_path / "other")
    other.issue("n1", [])
    theirs = Certificates(files(other, "peer"), mutual=True)
    with pytest.raises(ssl.SSLError):
        shaken(mine.server_context(), theirs.client_context())
    with pytest.raises(ssl.SSLError):
        shaken(mine.listener_context(), theirs.client_context())
    lasting = mine.listener_context()
    for name in ("ca.crt", "n1.crt", "n1.key"):
        shutil.copy(other.folder / name, authority.folder / name)
    old = Certificates(
        files(CertificateAuthority(tmp_path / "old"), "peer")._replace(cert=None, key=None), mutual=False
    )
    mine.poll()
    for server in (mine.server_context(), lasting):
        assert shaken(server, theirs.client_context()) == (serial(other), serial(other))
        with pytest.raises(ssl.SSLError):
            shaken(server, old.client_context())


@pytest.mark.parametrize("use", [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
def test_a_certificate_that_other_nodes_would_refuse_is_refused_at_once(
    tmp_path: Path, use: x509.ObjectIdentifier
) -> None:
    made = certificates.Authority(tmp_path, days=60)
    limited, good = made.tls("n1.raftq", uses=[use]), made.tls("n1.raftq", days=60)
    with pytest.raises(UnusableFile, match=r"peer_tls_cert: .* extendedKeyUsage needs serverAuth, .* clientAuth"):
        Certificates(TlsFiles("peer", limited.certificate, limited.key, made.file), mutual=True)
    side = Certificates(TlsFiles("peer", good.certificate, good.key, made.file), mutual=True)
    before = good.certificate.read_text()
    shutil.copy(limited.certificate, good.certificate)
    shutil.copy(limited.key, good.key)
    with capture_logs() as logs:
        side.poll()
    assert ["still in use" in line["event"] for line in logs] == [True]
    assert shaken(side.server_context(), side.client_context())[0] == ssl.PEM_cert_to_DER_cert(before)


def test_nodes_never_resume_a_tls_session(authority: CertificateAuthority) -> None:
    side = Certificates(files(authority, "peer"), mutual=True)
    assert side.server_context().num_tickets == 0
    assert side.server_context().minimum_version is ssl.TLSVersion.TLSv1_3
    assert Certificates(files(authority), mutual=False).server_context().minimum_version is ssl.TLSVersion.TLSv1_2


@pytest.mark.parametrize(
    ("days", "level", "words"),
    [
        (40, None, ""),
        (29, logging.WARNING, "expires in 29 days"),
        (6, logging.ERROR, "expires in 6 days"),
        (-1, logging.ERROR, "has expired"),
        (366, logging.ERROR, "not valid before"),
    ],
)
def test_a_certificate_about_to_expire_is_reported(
    authority: CertificateAuthority, days: int, level: int | None, words: str
) -> None:
    left = timedelta(days=365 - days, hours=-1)
    side = Certificates(files(authority), mutual=False, now=lambda: datetime.now(UTC) + left)
    assert [(each.level, words in each.line) for each in side.warnings()] == ([(level, True)] if level else [])
    if level:
        assert str(authority.certificate_path("n1")) in side.warnings()[0].line


@pytest.mark.parametrize("file", ["cert", "key", "ca"])
def test_unusable_files_are_refused_at_the_start(authority: CertificateAuthority, tmp_path: Path, file: str) -> None:
    for path, words in ((tmp_path / "none", "cannot read"), (tmp_path / "bad", "in PEM")):
        (tmp_path / "bad").write_text("-----BEGIN NOTHING-----")
        (tmp_path / "bad").chmod(0o600)
        with pytest.raises(UnusableFile) as caught:
            Certificates(files(authority)._replace(**{file: path}), mutual=False)
        assert words in str(caught.value)
        assert f"api_tls_{file}" in str(caught.value)
        assert str(path) in str(caught.value)


def test_only_the_owner_can_read_an_authority(authority: CertificateAuthority) -> None:
    modes = {path.name: path.stat().st_mode & 0o777 for path in authority.folder.iterdir()}
    assert (modes.pop("ca.crt"), set(modes.values())) == (0o644, {0o600}), "only the CA's certificate is public"
    assert authority.folder.stat().st_mode & 0o777 == 0o700


def test_an_existing_authority_renews_certificates_that_expire_soon(authority: CertificateAuthority) -> None:
    ca, cert = authority.certificate.read_bytes(), serial(authority)
    again = CertificateAuthority(authority.folder)
    again.ensure("n1", [])
    assert (authority.certificate.read_bytes(), serial(authority)) == (ca, cert)
    again.issue("n1", [], days=20)
    soon = serial(authority)
    again.ensure("n1", [])
    assert serial(authority) != soon
    again.ensure("n9", [])
    assert authority.key_path("n9").exists()


def test_an_interrupted_renewal_is_repeated(authority: CertificateAuthority) -> None:
    """The interrupted renewal may have left the new key next to the old certificate."""
    authority.issue("n2", [])
    authority.key_path("n1").write_bytes(authority.key_path("n2").read_bytes())
    authority.ensure("n1", ["n1.example"])
    assert Certificates(files(authority), mutual=False).server_context() is not None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_secret_is_the_same_however_its_file_was_saved(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "secret"
    secret_file.write(path, ("x" * 40 + "\r\n").encode(encoding))
    assert cluster_secrets.read(path).accepted[0] == b"x" * 40


@pytest.mark.parametrize("begin", [b"\xef\xbb\xbf", b"\xff\xfe"])
def test_random_bytes_that_begin_like_a_byte_order_mark_are_the_secret(tmp_path: Path, begin: bytes) -> None:
    path = tmp_path / "secret"
    secret_file.write(path, begin + bytes(range(200, 250)))
    assert cluster_secrets.read(path).accepted[0] == begin + bytes(range(200, 250))


def test_a_secret_file_is_complete_or_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "secret"
    there: list[bool] = []
    monkeypatch.setattr(os, "fsync", lambda _descriptor: there.append(path.exists()))
    secret_file.write(path, b"x" * 40)
    assert there == [False]  # the file gets its name only when it is completely on disk
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"x" * 40, 0o600)
    with pytest.raises(FileExistsError):
        secret_file.write(path, b"y" * 40)
    assert path.read_bytes() == b"x" * 40
    assert list(tmp_path.iterdir()) == [path]


def test_the_first_expiry_of_certificate_and_authority_is_known(authority: CertificateAuthority) -> None:
    side = Certificates(files(authority), mutual=False)
    ends = [
        x509.load_pem_x509_certificate(file.read_bytes()).not_valid_after_utc.timestamp()
        for file in (authority.certificate_path("n1"), authority.certificate)
    ]
    assert side.expires_seconds == min(ends)
