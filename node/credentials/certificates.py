"""Loads a node's TLS certificate, key and CA, and reloads them whenever their files change.

`Certificates.poll` detects changed files. New connections use the new certificates, and existing connections continue.
Invariant: the certificate, key and CA in use always match each other. Unusable files are ignored, and are logged until
they are fixed.
"""

import asyncio
import logging
import math
import os
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Literal, NamedTuple

import structlog
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from raftq.common import text_files
from raftq.common.tls_trust import (
    create_context,
    extension_hint,
    file_stamp,
    handshake_failure_reason,
    normalize_verify_flags,
)
from raftq.node.credentials import secret_file
from raftq.node.credentials.secret_file import UnusableFile

POLL_SECONDS = 2.0
EXPIRY_WARNING_PERIOD = timedelta(days=30)
EXPIRY_ERROR_PERIOD = timedelta(days=7)
_DAY_SECONDS = 86_400.0
_MINUTE_SECONDS = 60.0

_log = structlog.get_logger("raftq.node")


class TlsFiles(NamedTuple):
    """Paths of the PEM files for the API or for peers.

    `side` is the prefix of their settings, as in `peer_tls_cert`.
    """

    side: Literal["api", "peer"]
    cert: Path | None
    key: Path | None
    ca: Path | None


class CertificateWarning(NamedTuple):
    """A certificate problem that an operator should fix. It is logged again every `repeat_seconds`."""

    #: Log level, as defined by the standard `logging` module.
    level: int
    line: str
    repeat_seconds: float


class ChainLink(NamedTuple):
    """A certificate that the node depends on: its own, or a CA's."""

    path: Path
    certificate: x509.Certificate
    is_ca: bool

    @property
    def end(self) -> datetime:
        return self.certificate.not_valid_after_utc

    @property
    def description(self) -> str:
        subject = self.certificate.subject.rfc4514_string()
        return f"the CA certificate `{subject}` in {self.path}" if self.is_ca else f"the certificate {self.path}"


class _LoadedContexts(NamedTuple):
    server: ssl.SSLContext | None
    client: ssl.SSLContext
    #: The node's certificate, and those of its CAs up to the root, as far as the files contain them.
    chain: list[ChainLink]


class Certificates:
    """The TLS contexts for one set of PEM files, reloaded when the files change.

    With `mutual`, both ends of a connection need a certificate from the CA, as between nodes. Otherwise only the server
    needs one, as for the API.
    """

    def __init__(
        self, files: TlsFiles, *, mutual: bool, now: Callable[[], datetime] = lambda: datetime.now(UTC)
    ) -> None:
        """Load the files. Raises UnusableFile."""
        self._files = files
        self._mutual = mutual
        self._now = now
        self._last_stamp = self._stamp()
        self._loaded = _load(files, mutual)
        self._listener_context: ssl.SSLContext | None = None
        self._reload_warning: CertificateWarning | None = None
        self._logged_at: dict[str, float] = {}

    def server_context(self) -> ssl.SSLContext:
        """Return the current TLS context for accepting a connection."""
        assert self._loaded.server is not None, "there is no certificate to serve with"
        return self._loaded.server

    def client_context(self) -> ssl.SSLContext:
        """Return the current TLS context for opening a connection."""
        return self._loaded.client

    def listener_context(self) -> ssl.SSLContext:
        """Return a TLS context that a listening server can keep for its whole life.

        It switches each new connection to the most recently loaded certificates.
        """
        if self._listener_context is None:
            self._listener_context = _make_server_context(self._files, self._mutual)
            # The SNI callback runs for every handshake, even if the client sends no server name.
            self._listener_context.sni_callback = self._use_current_context
        return self._listener_context

    @property
    def first_to_expire(self) -> ChainLink | None:
        return min(self._loaded.chain, key=lambda link: link.end, default=None)

    @property
    def expires_seconds(self) -> float:
        """Unix time at which the first certificate of the chain expires. Infinity if there is none."""
        return link.end.timestamp() if (link := self.first_to_expire) else math.inf

    def poll(self) -> None:
        """Reload the files if they have changed, and log any warnings that are due."""
        current_stamp = self._stamp()
        if current_stamp != self._last_stamp:
            self._last_stamp = current_stamp
            self._reload()
        logged_at = {}
        now = time.monotonic()
        for warning in self.warnings():
            last = self._logged_at.get(warning.line)
            if last is None or now - last > warning.repeat_seconds:
                last = now
                _log.log(warning.level, warning.line)
            logged_at[warning.line] = last
        self._logged_at = logged_at

    def warnings(self) -> list[CertificateWarning]:
        result = [] if self._reload_warning is None else [self._reload_warning]
        now = self._now()
        early = next((link for link in self._loaded.chain if now < link.certificate.not_valid_before_utc), None)
        if (link := early or self.first_to_expire) is not None:
            result += _validity_warnings(link, now)
        return result

    def _reload(self) -> None:
        try:
            self._loaded = _load(self._files, self._mutual)
        except UnusableFile as error:
            line = f"the previous certificates are still in use: {error}"
            self._reload_warning = CertificateWarning(logging.ERROR, line, _MINUTE_SECONDS)
            return
        self._reload_warning = None
        expiry_field = {"ends": str(link.end)} if (link := self.first_to_expire) else {}
        _log.info("certificates changed", side=self._files.side, **expiry_field)

    def _use_current_context(self, connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext) -> None:
        connection.context = self.server_context()

    def _stamp(self) -> list[tuple[int, ...] | None]:
        return [file_stamp(path) for path in self._files[1:] if path is not None]


async def watch(certificate_sets: Sequence[Certificates]) -> None:
    """Poll the certificate files for changes until the task is cancelled."""
    while True:
        await asyncio.sleep(POLL_SECONDS)
        for certificates in certificate_sets:
            certificates.poll()


def _load(files: TlsFiles, mutual: bool) -> _LoadedContexts:
    """Read and validate the PEM files, and build their TLS contexts. Raises UnusableFile."""
    sent: list[ChainLink] = []
    trusted: list[ChainLink] = []
    if files.cert is not None and files.key is not None:
        leaf, *issuers = _read_certificates(files.cert, f"{files.side}_tls_cert")
        _check_key(files.key, f"{files.side}_tls_key", files.cert, leaf)
        sent = [ChainLink(files.cert, leaf, False), *(ChainLink(files.cert, item, True) for item in issuers)]
    if files.ca is not None:
        trusted = [ChainLink(files.ca, item, True) for item in _read_certificates(files.ca, f"{files.side}_tls_ca")]
    try:
        server = None if files.cert is None else _make_server_context(files, mutual)
        client = _make_client_context(files, mutual)
    except (OSError, ValueError) as error:  # includes ssl.SSLError, a subclass of OSError
        raise UnusableFile(f"{files.side}_tls_cert, _key and _ca cannot be used together: {error}") from error
    if mutual and server is not None:
        _check_key_usage(files, server, client)
    return _LoadedContexts(server, client, _chain(sent, trusted))


def _chain(sent: list[ChainLink], trusted: list[ChainLink]) -> list[ChainLink]:
    """Follow the signatures from the node's certificate, which is the first of `sent`, to the root.

    A file may contain CAs that the node does not depend on, as during a change of the CA, and a CA's old certificate
    next to its renewed one. An intermediate CA in `sent` counts even then, because a client may have only the root.
    """
    chain = sent[:1]
    intermediates = [link for link in sent[1:] if not _is_issuer(link, link)]
    while chain and not _is_issuer(chain[-1], chain[-1]):
        candidates = (
            [link for link in links if link not in chain and _is_issuer(link, chain[-1])]
            for links in (intermediates, trusted, sent[1:])
        )
        if (issuers := next(filter(None, candidates), None)) is None:
            break
        chain.append(max(issuers, key=lambda link: link.end))
    if trusted and not any(_is_issuer(ca, link) for ca in trusted for link in chain):
        chain.append(max(trusted, key=lambda link: link.end))  # peers still need one of these CAs
    return chain


def _is_issuer(issuer: ChainLink, link: ChainLink) -> bool:
    try:
        link.certificate.verify_directly_issued_by(issuer.certificate)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _read_certificates(path: Path, setting: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(text_files.without_mark(path.read_bytes()))
    except OSError as error:
        raise UnusableFile(f"{setting}: cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise UnusableFile(f"{setting}: {path} has no complete certificate in PEM") from error


def _check_key(path: Path, setting: str, cert: Path, leaf: x509.Certificate) -> None:
    data = secret_file.read(path, setting)
    try:
        key = load_pem_private_key(text_files.without_mark(data), password=None)
    except TypeError as error:
        raise UnusableFile(f"{setting}: {path} needs a passphrase: use a key without one") from error
    except ValueError as error:
        raise UnusableFile(f"{setting}: {path} has no complete private key in PEM") from error
    form = Encoding.DER, PublicFormat.SubjectPublicKeyInfo
    if key.public_key().public_bytes(*form) != leaf.public_key().public_bytes(*form):
        raise UnusableFile(f"{setting}: {path} is not the key of {cert}")


def _make_server_context(files: TlsFiles, mutual: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3 if mutual else ssl.TLSVersion.TLSv1_2
    _load_cert_chain(context, files)
    if mutual:
        context.verify_mode = ssl.CERT_REQUIRED
        with _for_openssl(files.ca) as ca:
            normalize_verify_flags(context).load_verify_locations(ca)
        # Disable session tickets: a resumed session would skip the verification of the client's certificate.
        context.num_tickets = 0
    return context


def _make_client_context(files: TlsFiles, mutual: bool) -> ssl.SSLContext:
    context = create_context(files.ca)
    context.minimum_version = ssl.TLSVersion.TLSv1_3 if mutual else ssl.TLSVersion.TLSv1_2
    if mutual:
        # Skip the host name check: peers are dialed by address, but their certificates contain their node name instead.
        # `replication.network.security` verifies that name.
        context.check_hostname = False
        _load_cert_chain(context, files)
    return context


def _check_key_usage(files: TlsFiles, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Raise UnusableFile if an X.509 extension would make peers refuse the certificate."""
    try:
        handshake_in_memory(server, client)
    except ssl.SSLError as error:
        if (extension := extension_hint(error)) is None:
            return  # another problem, such as an expired certificate, which `Certificates.warnings` reports
        reason = handshake_failure_reason(error)
        raise UnusableFile(f"{files.side}_tls_cert: other nodes refuse {files.cert}: {reason}: {extension}") from error


def handshake_in_memory(server: ssl.SSLContext, client: ssl.SSLContext, host: str | None = None) -> ssl.SSLObject:
    """Connect the two contexts without a socket, and return the client's end. Raises ssl.SSLError."""
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    dialed = client.wrap_bio(down, up, server_hostname=host)
    accepted = server.wrap_bio(up, down, server_side=True)
    for side in (dialed, accepted) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return dialed


def _load_cert_chain(context: ssl.SSLContext, files: TlsFiles) -> None:
    with _for_openssl(files.cert) as cert, _for_openssl(files.key) as key:
        assert cert is not None
        # an empty password stops OpenSSL from prompting on the terminal
        context.load_cert_chain(cert, key, password="")


@contextmanager
def _for_openssl(path: Path | None) -> Iterator[Path | None]:
    """Yield a path from which OpenSSL can read the PEM file.

    If the file has a byte-order mark, the path is a pipe with the cleaned text, so that no copy of a key is written to
    disk.
    """
    data = b"" if path is None else path.read_bytes()
    if (pem := text_files.without_mark(data)) == data:
        yield path
        return
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe:  # noqa: PTH123 - a descriptor
        with open(writing, "wb", buffering=0) as file:  # noqa: PTH123
            os.set_blocking(writing, False)
            if file.write(pem) != len(pem):
                raise OSError(f"{path} is too large for a file with a byte-order mark: save it without one")
        yield Path(f"/dev/fd/{pipe.fileno()}")


def _validity_warnings(link: ChainLink, now: datetime) -> list[CertificateWarning]:
    begin = link.certificate.not_valid_before_utc
    end = link.end
    path = link.description if link.is_ca else link.path
    if now < begin:
        return [
            CertificateWarning(logging.ERROR, f"{path} is not valid before {begin}: check the clock", _MINUTE_SECONDS)
        ]
    if now >= end:
        return [CertificateWarning(logging.ERROR, f"{path} has expired, at {end}: replace it", _MINUTE_SECONDS)]
    if end - now < EXPIRY_WARNING_PERIOD:
        level = logging.ERROR if end - now < EXPIRY_ERROR_PERIOD else logging.WARNING
        line = f"{path} expires in {(end - now).days} days, at {end}: replace it"
        return [CertificateWarning(level, line, _DAY_SECONDS)]
    return []
