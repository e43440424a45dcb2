import codecs
import logging
import ssl
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftq.client.lease_guard import process
from raftq.common.tls_trust import TrustStore, create_context, extension_hint
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.credentials.certificates import Certificates, TlsFiles
from tests.replication import certificates
from tests.replication.certificates import Tls, shaken


@pytest.fixture
def authority(tmp_path: Path) -> CertificateAuthority:
    return CertificateAuthority(tmp_path / "tls")


def revocations(authority: CertificateAuthority) -> bytes:
    key = load_pem_private_key((authority.folder / "ca.key").read_bytes(), None)
    subject, now = x509.load_pem_x509_certificate(authority.certificate.read_bytes()).subject, datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(subject).last_update(now)
    return builder.next_update(now + timedelta(days=1)).sign(key, SHA256()).public_bytes(Encoding.PEM)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_only_the_certificates_of_the_file_are_trusted(
    authority: CertificateAuthority, tmp_path: Path, encoding: str
) -> None:
    (tmp_path / "ca").write_text(authority.certificate.read_text(), encoding=encoding)
    assert create_context(tmp_path / "ca").cert_store_stats()["x509"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize("create", [create_context, process._ssl_context], ids=["client", "lease guard"])
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "utf-8-sig", "utf-16"])
def test_a_bundle_may_have_accents_in_its_comments(
    authority: CertificateAuthority, tmp_path: Path, create: Callable[[str], ssl.SSLContext], encoding: str
) -> None:
    (tmp_path / "ca").write_text(f"# Autorité\n{authority.certificate.read_text()}", encoding, newline="\r\n")
    assert create(str(tmp_path / "ca")).cert_store_stats()["x509"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8, codecs.BOM_UTF16_LE])
@pytest.mark.parametrize("kind", ["empty", "text", "key", "revocations"])
def test_a_file_without_a_certificate_is_refused(
    authority: CertificateAuthority, tmp_path: Path, mark: bytes, kind: str
) -> None:
    key = (authority.folder / "ca.key").read_bytes()
    content = {"empty": b"", "text": b"hello\n", "key": key, "revocations": revocations(authority)}[kind]
    encoded = content.decode().encode("utf-16-le") if mark == codecs.BOM_UTF16_LE else content
    (tmp_path / "ca").write_bytes(mark + encoded)
    with pytest.raises(ValueError, match="contains no certificate in PEM"):
        create_context(tmp_path / "ca")


def by_the_node(tls: Tls) -> ssl.SSLContext:
    return Certificates(TlsFiles("peer", tls.certificate, tls.key, tls.ca), mutual=True).client_context()


@pytest.fixture
def strict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make default contexts as strict as those of Python 3.13."""
    default = ssl.create_default_context

    def made(*arguments: Any, **named: Any) -> ssl.SSLContext:
        context = default(*arguments, **named)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", made)


@pytest.mark.parametrize(
    "made_by",
    [lambda tls: create_context(tls.ca), lambda tls: process._ssl_context(str(tls.ca)), by_the_node],
    ids=["client", "guard", "node"],
)
@pytest.mark.usefixtures("strict")
def test_certificates_without_optional_extensions_are_accepted_with_every_python(
    tmp_path: Path, made_by: Callable[[Tls], ssl.SSLContext]
) -> None:
    tls = certificates.Authority(tmp_path).tls("localhost")
    node = Certificates(TlsFiles("peer", tls.certificate, tls.key, tls.ca), mutual=True)
    context = made_by(tls)
    context.load_cert_chain(tls.certificate, tls.key)
    assert all(shaken(node.server_context(), context))


@pytest.mark.usefixtures("strict")
def test_the_same_holds_for_the_authorities_of_the_system() -> None:
    contexts = [create_context(None), process._ssl_context(None)]
    assert {context.verify_flags & ssl.VERIFY_X509_STRICT for context in contexts} == {0}
    assert {(context.verify_mode, context.check_hostname) for context in contexts} == {(ssl.CERT_REQUIRED, True)}


def test_a_certificate_in_the_file_needs_no_root(tmp_path: Path) -> None:
    """Companies may give out only the certificate of the CA that signs, without that of its root."""
    tls = certificates.Authority(tmp_path).tls("localhost")
    assert shaken(served(tls), create_context(tls.certificate))[0]


def served(tls: Tls) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tls.certificate, tls.key)
    return context


@pytest.mark.parametrize(
    ("host", "uses", "constrained", "extension"),
    [
        ("localhost", [ExtendedKeyUsageOID.CLIENT_AUTH], True, "extendedKeyUsage needs serverAuth"),
        ("elsewhere", [], True, "subjectAltName"),
        ("localhost", [], False, "basicConstraints"),
    ],
)
def test_an_error_names_the_extension_that_a_certificate_needs(
    tmp_path: Path, host: str, uses: list[x509.ObjectIdentifier], constrained: bool, extension: str
) -> None:
    tls = certificates.Authority(tmp_path, constrained=constrained).tls("localhost", uses=uses)
    with pytest.raises(ssl.SSLCertVerificationError) as caught:
        shaken(served(tls), create_context(tls.ca), host)
    assert extension in str(extension_hint(caught.value))


def test_an_error_of_another_kind_names_no_extension(tmp_path: Path) -> None:
    tls, other = certificates.Authority(tmp_path).tls("localhost"), certificates.Authority(tmp_path, "other")
    with pytest.raises(ssl.SSLCertVerificationError) as caught:
        shaken(served(tls), create_context(other.file))
    assert extension_hint(caught.value) is None


@pytest.mark.parametrize("content", [None, "", "-----BEGIN CERTIFICATE-----\nMII"])
def test_an_unusable_file_keeps_the_previous_authorities_with_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: str | None
) -> None:
    old = certificates.Authority(tmp_path, "old").tls("localhost")
    new = certificates.Authority(tmp_path, "new").tls("localhost")
    file = tmp_path / "ca"
    file.write_bytes(old.ca.read_bytes())
    trust = TrustStore(file)
    first = trust.context()
    assert trust.context() is first
    if content is None:
        file.unlink()
    else:
        file.write_text(old.ca.read_text() + content if content else "")
    with caplog.at_level(logging.WARNING, "raftq.client"):
        assert trust.context() is trust.context() is first
    assert ["still in use" in record.message for record in caplog.records] == [True]
    file.write_bytes(new.ca.read_bytes())
    assert shaken(served(new), trust.context())[0]
    with pytest.raises(ssl.SSLCertVerificationError):
        shaken(served(old), trust.context())
