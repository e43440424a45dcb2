"""A minimal certificate authority (CA) stored in a folder, for `raftq setup`, `raftq tls dev` and `raftq up --secure`.

The files are `ca.crt`, `ca.key`, and `NODE.crt` and `NODE.key` for each node. The CA's key is not encrypted, so anyone
who can read the folder can impersonate a node.
Invariant: the files are never readable by anyone but their owner.
"""

import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftq.node.credentials import secret_file

CA_DAYS = 3650
NODE_DAYS = 365
#: A certificate is renewed if it expires within this period.
RENEW_BEFORE = timedelta(days=60)
#: Loopback names that every node certificate includes.
_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


class CertificateAuthority:
    def __init__(self, folder: Path, name: str = "raftq, an authority for tests") -> None:
        """Open the CA in `folder`, or create one with this name if there is none.

        Raises OSError, and ValueError for files that cannot be parsed.
        """
        self.folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not self.certificate.exists():
            self._create(name)
        key = load_pem_private_key((folder / "ca.key").read_bytes(), password=None)
        # While a cluster changes its CA, the file contains two certificates.
        certificates = x509.load_pem_x509_certificates(self.certificate.read_bytes())
        own = next((certificate for certificate in certificates if certificate.public_key() == key.public_key()), None)
        if own is None or not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError(f"{self.certificate} and ca.key are not a CA that raftq created")
        self._key = key
        self.own_certificate = own

    @property
    def certificate(self) -> Path:
        return self.folder / "ca.crt"

    @property
    def expires(self) -> datetime:
        """The time after which no certificate of this CA is accepted."""
        return self.own_certificate.not_valid_after_utc

    def certificate_path(self, node: str) -> Path:
        return self.folder / f"{node}.crt"

    def key_path(self, node: str) -> Path:
        return self.folder / f"{node}.key"

    def issue(self, node: str, hosts: Iterable[str], days: int = NODE_DAYS) -> None:
        """Issue a new key and certificate for `node`, valid for the names in `hosts`. Existing files are replaced."""
        key, certificate = self.sign(node, hosts, days)
        secret_file.replace(self.key_path(node), key)
        secret_file.replace(self.certificate_path(node), certificate)

    def sign(self, node: str, hosts: Iterable[str], days: int = NODE_DAYS) -> tuple[bytes, bytes]:
        """Return a new key and certificate for `node` in PEM, valid for the names in `hosts`. No file is written."""
        key = ec.generate_private_key(ec.SECP256R1())
        # Nodes identify each other by this URI in the certificate, see `replication.network.security`.
        node_uri = x509.UniformResourceIdentifier(f"raftq://node/{node}")
        names = x509.SubjectAlternativeName([node_uri, *map(_alternative_name, dict.fromkeys((*hosts, *_LOCAL_HOSTS)))])
        usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = _builder(node, self.own_certificate.subject, key, days, authority=False)
        builder = builder.add_extension(names, critical=False).add_extension(usage, critical=False)
        signed_by = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        certificate = builder.add_extension(signed_by, critical=False).sign(self._key, SHA256())
        return _key_to_pem(key), certificate.public_bytes(Encoding.PEM)

    def ensure(self, node: str, hosts: Iterable[str]) -> None:
        """Issue a certificate, unless `node` has a usable one that does not expire within RENEW_BEFORE."""
        try:
            current = x509.load_pem_x509_certificate(self.certificate_path(node).read_bytes())
        except FileNotFoundError:
            self.issue(node, hosts)
            return
        if current.not_valid_after_utc - datetime.now(UTC) < RENEW_BEFORE or not self._key_matches(node, current):
            self.issue(node, hosts)

    def _key_matches(self, node: str, certificate: x509.Certificate) -> bool:
        """Return whether the node's key file matches the certificate.

        They differ if `issue` was interrupted after it had replaced only the key file.
        """
        try:
            key = load_pem_private_key(self.key_path(node).read_bytes(), None)
        except FileNotFoundError:
            return False
        return key.public_key() == certificate.public_key()

    def _create(self, name: str) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
        builder = _builder(name, issuer, key, CA_DAYS, authority=True)
        # Write the key first. `__init__` takes an existing certificate to mean that the CA is complete, so a crash must
        # not leave a certificate without its key.
        secret_file.replace(self.folder / "ca.key", _key_to_pem(key))
        certificate = builder.sign(key, SHA256()).public_bytes(Encoding.PEM)
        secret_file.replace(self.certificate, certificate, mode=0o644)  # it is public, and its copies keep the mode


def _builder(
    subject: str, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, days: int, *, authority: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=authority,
        crl_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        # A common name is limited to 64 characters. Truncating is safe: only the subject alternative names are
        # verified.
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject[:64])]))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # Backdate the certificate, because the clocks of other machines may be behind.
        .not_valid_before(now - timedelta(hours=1))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=authority, path_length=0 if authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    except ValueError:
        return x509.DNSName(host.removesuffix(".").encode("idna").decode())  # the form that clients compare


def _key_to_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
