"""Decides which of a node's credentials a copied node folder may install or replace.

A node only moves forward: an old copy must not bring back an expiring certificate or a retired secret. Every command
that writes a node folder also issues a new certificate, so the certificate's date is the date of the whole folder. A
new folder can still have an outdated secret, if the operator has rotated another copy of the secret file.
"""

from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftq.cli.setup import node_folder
from raftq.cli.setup.node_folder import CA, FIRST_TOKEN, SECRET
from raftq.common import text_files
from raftq.node.credentials import cluster_secrets, first_token
from raftq.node.credentials.secret_file import UnusableFile
from raftq.node.exit_codes import Exit, Fatal


def select(source: Path, installed: Path, node: str, *, is_deployed: bool = False) -> tuple[list[str], list[str]]:
    """Return the names of the files to copy from `source` to `installed`, in order, and notes on the files that stay.

    The certificate comes last, so that the next run completes an interrupted one. With `is_deployed`, the files come
    straight from the set-up folder, and `raftq setup deploy` has checked that its CAs fit all nodes. Raises Fatal,
    UnusableFile and OSError.
    """
    certificate = node_folder.certificate_name(node)
    key = node_folder.key_name(node)
    is_renewed = _check_certificate(source, installed, certificate, is_deployed)
    names = []
    notes = []
    if is_renewed and (installed / certificate).exists():
        lost = lost_names(read_certificates(installed / certificate)[0], read_certificates(source / certificate)[0])
        if lost:
            notes.append(f"warning: the new certificate lacks {', '.join(lost)}, so clients can no longer use that")
    for name in (CA, FIRST_TOKEN, SECRET, key, certificate):
        new = source / name
        old = installed / name
        if not old.exists() or (is_renewed and name in (key, certificate)):
            names.append(name)
        elif not new.exists() or _is_same(new, old):
            continue
        elif name == key and not has_matching_key(installed, node):
            names.append(key)
        elif is_deployed and (name == CA or (name == SECRET and _is_later_step(new, old))):
            names.append(name)
        elif is_deployed and name == SECRET:
            raise Fatal(
                Exit.CONFIG,
                f"the secret in the set-up folder is not the next step after {old}. If the folder is an old copy, "
                f"replace its secret with that file. If this node has missed a rotation, stop it, delete {old}, and "
                "deploy again",
            )
        elif name != SECRET:
            notes.append(f"keep {old}: {new} differs")
        elif not is_renewed:
            notes.append(f"keep {old}: {new} differs, and may be older. raftq setup renew updates the node folders")
        elif _is_later_step(new, old):
            names.append(name)
        elif _is_later_step(old, new):
            notes.append(
                f"keep {old}: {new} is at an earlier step of a rotation. Copy the current secret to the set-up folder"
            )
        else:
            notes.append(
                f"keep {old}: {new} differs, and is not the next step of a rotation. If this node missed a rotation, "
                f"stop it, delete {old}, and copy and install the folder again"
            )
    if FIRST_TOKEN in names:
        first_token.read(source / FIRST_TOKEN)
    if SECRET in names:
        read_secrets(source / SECRET)
    if key in names:
        _check_key(source / key, source / certificate)
    return names, notes


def has_matching_key(folder: Path, node: str) -> bool:
    """Return whether the folder has the key of its certificate. A running node misses the key only at its restart."""
    try:
        _check_key(folder / node_folder.key_name(node), folder / node_folder.certificate_name(node))
    except Fatal, FileNotFoundError:
        return False
    return True


def lost_names(old: x509.Certificate, new: x509.Certificate) -> list[str]:
    """Return the host names and IP addresses that only the old certificate has, except loopback hosts."""
    return sorted(_host_names(old) - _host_names(new) - {"localhost", "127.0.0.1", "::1"})


def _host_names(certificate: x509.Certificate) -> set[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set()
    return {str(name.value).lower() for name in names if isinstance(name, x509.DNSName | x509.IPAddress)}


def _check_certificate(source: Path, installed: Path, name: str, is_deployed: bool) -> bool:
    """Return whether the copied certificate is new on this machine. Raises Fatal if it must not be installed."""
    ca_file = installed / CA if (installed / CA).exists() and not is_deployed else source / CA
    chain = read_certificates(source / name)
    authorities = read_certificates(ca_file)
    if not (signers := issuers(chain, authorities)):
        line = f"{source / name} is not signed by the CA in {ca_file}: copy the folder of this cluster"
        raise Fatal(Exit.CONFIG, line)
    new = chain[0]
    old = read_certificates(installed / name)[0] if (installed / name).exists() else None
    if new == old:
        return False
    now = datetime.now(UTC)
    renew = f"run raftq setup renew, and {'deploy' if is_deployed else 'copy the folder'} again"
    # An installed certificate that is not valid yet came from a wrong clock, so its date says nothing about its age.
    if old is not None and new.not_valid_before_utc < old.not_valid_before_utc <= now:
        advice = f"use the current set-up folder. Only if that is lost, {renew}"
        raise Fatal(Exit.CONFIG, f"{source} is older than what is installed in {installed}: {advice}")
    _check_dates(new, str(source / name), renew, now)
    for intermediate in chain[1:]:
        _check_dates(intermediate, f"a CA certificate in {source / name}", "get a new chain from your CA", now)
    if not any(ca.not_valid_before_utc <= now <= ca.not_valid_after_utc for ca in signers):
        _check_dates(signers[0], f"the CA in {ca_file}", "create a new CA or a new set-up folder", now)
    return True


def _check_dates(certificate: x509.Certificate, subject: str, advice: str, now: datetime) -> None:
    """Raise Fatal if clients would refuse the certificate now."""
    if certificate.not_valid_after_utc < now:
        raise Fatal(Exit.CONFIG, f"{subject} expired on {certificate.not_valid_after_utc:%Y-%m-%d}: {advice}")
    if now < certificate.not_valid_before_utc:
        raise Fatal(
            Exit.CONFIG,
            f"{subject} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC, and this machine's "
            f"clock shows {now:%Y-%m-%d %H:%M} UTC: check this clock, and the clock of the computer that created the "
            f"certificate. If that one was ahead, correct it, then {advice}",
        )


def _check_key(key_file: Path, certificate_file: Path) -> None:
    try:
        key = load_pem_private_key(text_files.read(key_file).encode(), password=None)
    except (ValueError, TypeError) as error:
        line = f"{key_file} has no complete private key without a passphrase: copy the folder again"
        raise Fatal(Exit.FILE_REFUSED, line) from error
    if key.public_key() != read_certificates(certificate_file)[0].public_key():
        raise Fatal(Exit.FILE_REFUSED, f"{key_file} is not the key of {certificate_file}: copy the folder again")


def _is_same(file: Path, other_file: Path) -> bool:
    """Return whether a node reads the same from both files. An editor may have added a byte-order mark or CRLF."""
    if file.name == SECRET:
        return read_secrets(file) == read_secrets(other_file)
    try:
        return text_files.read(file).split() == text_files.read(other_file).split()
    except ValueError:
        return False


def _is_later_step(file: Path, other_file: Path) -> bool:
    secrets = read_secrets(file)
    return cluster_secrets.is_later_step(secrets.stage, secrets.fingerprints, read_secrets(other_file))


def read_secrets(file: Path) -> cluster_secrets.ClusterSecrets:
    try:
        return cluster_secrets.parse(file.read_bytes(), file)
    except UnusableFile as error:  # its advice to create a new secret would cut this node off
        line = f"{file} has no complete cluster secret: replace it with the secret in the set-up folder"
        raise Fatal(Exit.FILE_REFUSED, line) from error


def read_certificates(file: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(text_files.read(file).encode())
    except ValueError as error:
        raise Fatal(Exit.FILE_REFUSED, f"{file} has no complete certificate in PEM: copy it again") from error


def issuers(chain: list[x509.Certificate], cas: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return the CAs that have signed a certificate of the chain."""
    return [ca for ca in cas if any(_is_issued_by(certificate, ca) for certificate in chain)]


def _is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def parse_certificates(pem: str) -> list[x509.Certificate]:
    """Return the certificates in an installed file. A damaged file has none."""
    try:
        return x509.load_pem_x509_certificates(pem.encode())
    except ValueError:
        return []
