"""Every certificate of a node's chain counts for its expiry, and `raftq doctor` refuses what a client would refuse."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftq.cli.cluster.node import doctor
from raftq.node.credentials.certificates import Certificates, TlsFiles


class Issued(NamedTuple):
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate


def issue(name: str, days: int, issuer: Issued | None = None, *, hosts: str = "", key=None, begin_days=-9) -> Issued:
    """A certificate without `hosts` is a CA's."""
    key, now = key or ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    period = now + timedelta(days=begin_days), now + timedelta(days=days, hours=1)
    above = issuer.certificate.subject if issuer else subject
    made = x509.CertificateBuilder(above, subject, key.public_key(), x509.random_serial_number(), *period)
    made = made.add_extension(x509.BasicConstraints(not hosts, None), critical=True)
    if hosts:
        made = made.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, hosts.split())), critical=False)
    return Issued(key, made.sign(issuer.key if issuer else key, hashes.SHA256()))


def write(folder: Path, sent: list[Issued], trusted: list[Issued]) -> TlsFiles:
    files = folder / "n1.crt", folder / "n1.key", folder / "ca.crt"
    files[1].touch(0o600)
    files[1].write_bytes(sent[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    for file, items in ((files[0], sent), (files[2], trusted)):
        file.write_bytes(b"".join(item.certificate.public_bytes(Encoding.PEM) for item in items))
    return TlsFiles("peer", *files)


ROOT, OLD_ROOT = issue("root", 3650), issue("old", 5)
RENEWED_ROOT = issue("old", 900, key=OLD_ROOT.key)
SHORT, LONG = issue("issuing", 3, ROOT), issue("issuing", 900, ROOT)
HOSTS = "n1.raftq localhost"


@pytest.mark.parametrize(
    ("issuer", "also_sent", "trusted", "first"),
    [
        pytest.param(SHORT, [SHORT], [ROOT], "CN=issuing", id="an intermediate CA in the node's file"),
        pytest.param(SHORT, [], [SHORT, ROOT], "CN=issuing", id="an intermediate CA in the CA file"),
        pytest.param(OLD_ROOT, [], [OLD_ROOT, ROOT], "CN=old", id="the old CA has signed"),
        pytest.param(ROOT, [], [OLD_ROOT, ROOT], "CN=n1", id="the old CA is unused"),
        pytest.param(OLD_ROOT, [OLD_ROOT], [OLD_ROOT, RENEWED_ROOT], "CN=n1", id="the CA was renewed"),
        pytest.param(LONG, [SHORT, LONG], [ROOT], "CN=n1", id="another CA of the same name"),
    ],
)
def test_the_expiry_is_that_of_the_chain(tmp_path: Path, issuer, also_sent, trusted, first: str) -> None:
    files = write(tmp_path, [issue("n1", 365, issuer, hosts=HOSTS), *also_sent], trusted)
    link = Certificates(files, mutual=True).first_to_expire
    assert link is not None
    assert link.certificate.subject.rfc4514_string() == first


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        ([issue("n1", 365, LONG, hosts=HOSTS), LONG], "nothing is wrong"),
        ([issue("n1", 365, SHORT, hosts=HOSTS), SHORT], "`CN=issuing` in {}/n1.crt expires in 3 days"),
        ([issue("n1", 365, LONG, hosts=HOSTS)], "a client that trusts {0}/ca.crt refuses {0}/n1.crt: unable to get"),
        ([issue("n1", 365, OLD_ROOT, hosts=HOSTS)], "a node that trusts {0}/ca.crt refuses {0}/n1.crt"),
        ([issue("n1", 365, ROOT, hosts="n1.raftq")], "a client of https://localhost:7701 refuses"),
        ([issue("n1", 365, ROOT, hosts="n2.raftq localhost")], "its certificate is for n2, not for 'n1'"),
        ([issue("n1", 365, ROOT, hosts=HOSTS, begin_days=2)], "certificate is not yet valid"),
    ],
)
def test_doctor_checks_what_clients_and_peers_check(tmp_path: Path, sent: list[Issued], expected: str) -> None:
    _, cert, key, ca = write(tmp_path, sent, [ROOT])
    flags = f"--node-id n1 --cluster-id c --data d --api-url https://localhost:7701 --peer-tls-ca {ca}"
    flags += "".join(f" --{side}-tls-cert {cert} --{side}-tls-key {key}" for side in ("api", "peer"))
    assert expected.format(tmp_path) in CliRunner().invoke(doctor, flags.split(), catch_exceptions=False).output
