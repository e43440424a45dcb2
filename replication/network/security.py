"""Proofs between nodes: the cluster's secret, a certificate of the cluster's CA, or both.

This file makes keys from the secret, the proofs that open a connection, and the seal of every later frame. It uses no
socket (`channel` does), and nothing here logs or shows the secret.

    dialer to acceptor   a nonce d, and HMAC(proof key, "dialer" d)
    acceptor to dialer   a nonce a, and HMAC(proof key, "acceptor" d a)
    dialer to acceptor   its hello, sealed with a key made from (d, a)
    acceptor to dialer   its hello or a refusal, sealed with another key made from (d, a)
    dialer to acceptor   messages, sealed

This is the three-pass protocol with a shared key of Bellare and Rogaway ("Entity Authentication and Key Distribution",
1993, AKEP2), with a MAC in the first pass too, and with the names (the hellos) protected by the keys of the connection.

Invariant: a node that does not know the secret is sent no byte. An attacker who repeats a recorded opening gets a nonce
and a proof, and nothing more, because every key depends on both nonces. A frame is accepted once, in its place, in its
direction, on its connection, and unchanged.
"""

from __future__ import annotations

import hmac
import secrets
import ssl
import struct
from collections.abc import Iterable
from hashlib import blake2b, sha256
from typing import Any, Final, NamedTuple, Protocol

from raftq.replication.network.wire import Buffer, Malformed, Refusal

#: Minimum length of the secret: a shorter one could be guessed.
SECRET_BYTES_MIN: Final = 32
#: Length of the seal that follows each frame.
MAC_BYTES: Final = 16
_NONCE_BYTES: Final = 32
#: No msgpack value begins with the first byte, so no hello looks like a proof. The number is the protocol version.
_MAGIC: Final = b"\xc1raftq 1"
_PROOF_BYTES: Final = len(_MAGIC) + _NONCE_BYTES + 32
#: For a longer frame, the seal covers its digest, which is computed once for all connections.
_LONG_BYTES: Final = 1024
_MAC_HEADER: Final = struct.Struct(">QI")

#: How a certificate names a node: as a host or as a URI.
_HOST_SUFFIX: Final = ".raftq"
_URI_PREFIX: Final = "raftq://node/"


class AuthenticationFailed(Malformed):
    """The other end did not prove to belong to the cluster."""


class PeerTls(Protocol):
    """Returns the TLS contexts for each connection, so certificates can change while the node runs.

    Both contexts must require a certificate of the cluster's CA. They must not check host names, because peers are
    dialed by address and named by their hello."""

    def server_context(self) -> ssl.SSLContext: ...
    def client_context(self) -> ssl.SSLContext: ...


class PeerSecurity:
    """The proofs that this node demands from its peers and gives to them."""

    def __init__(
        self, secret: bytes | None = None, tls: PeerTls | None = None, *, alternate: bytes | None = None
    ) -> None:
        """`also` is another form of the secret, which some peers may use. Raises ValueError for unsafe settings."""
        self.secret = None if secret is None else Secret(secret, alternate)
        self._tls = tls
        self.context(accepted=True)
        self.context(accepted=False)

    def context(self, *, accepted: bool) -> ssl.SSLContext | None:
        """Return the context for a new connection, or None without TLS."""
        if self._tls is None:
            return None
        context = self._tls.server_context() if accepted else self._tls.client_context()
        if context.verify_mode is not ssl.CERT_REQUIRED or context.check_hostname:
            raise ValueError("TLS between peers must require a certificate of both sides, and check no host name")
        return context

    def describe(self) -> str:
        """Return a text for the log, without secrets."""
        mechanisms = ["a cluster secret"] * (self.secret is not None) + ["TLS"] * (self._tls is not None)
        return " and ".join(mechanisms) or "neither a cluster secret nor TLS"


class FrameMacs(NamedTuple):
    """The seals of both directions of one connection."""

    outgoing: FrameMac
    incoming: FrameMac


class Secret:
    def __init__(self, material: bytes, alternate: bytes | None = None) -> None:
        if len(material) < SECRET_BYTES_MIN:
            raise ValueError(f"a cluster secret of less than {SECRET_BYTES_MIN} bytes")
        self._alternate = None if alternate is None or alternate == material else Secret(alternate)
        #: Makes the secret keys with which AWS clients sign. A client that has it can sign as any other.
        self.aws_key = hmac.digest(material, b"raftq sqs 1", "sha256")
        self._proof_key = hmac.digest(material, b"raftq peers 1 proof", "sha256")
        self._mac_key = hmac.digest(material, b"raftq peers 1 seal", "sha256")

    def pick_for_dial(self) -> Secret:
        """Return one of both forms of the secret at random: an acceptor that knows only the other one does not
        answer."""
        return self if self._alternate is None else secrets.choice((self, self._alternate))

    def open(self) -> tuple[bytes, bytes]:
        """Return the dialer's nonce, and the payload that opens a connection with it."""
        nonce = secrets.token_bytes(_NONCE_BYTES)
        return nonce, _MAGIC + nonce + self._proof(b"dialer", nonce)

    def accept(self, payload: Buffer) -> tuple[bytes, FrameMacs]:
        """Return the answer to the payload that opens a connection, and the seals for what follows."""
        try:
            dialer_nonce = self._verify_proof(payload, b"dialer")
        except AuthenticationFailed:
            if self._alternate is None:
                raise
            return self._alternate.accept(payload)
        nonce = secrets.token_bytes(_NONCE_BYTES)
        to_acceptor, to_dialer = self._derive_macs(dialer_nonce, nonce)
        return _MAGIC + nonce + self._proof(b"acceptor", dialer_nonce, nonce), FrameMacs(
            outgoing=to_dialer, incoming=to_acceptor
        )

    def verify_response(self, nonce: bytes, payload: Buffer) -> FrameMacs:
        """Return the seals of a connection that was opened with `nonce` and answered with `payload`."""
        to_acceptor, to_dialer = self._derive_macs(nonce, self._verify_proof(payload, b"acceptor", nonce))
        return FrameMacs(outgoing=to_acceptor, incoming=to_dialer)

    def _proof(self, role: bytes, *nonces: bytes) -> bytes:
        return hmac.digest(self._proof_key, role + b"".join(nonces), "sha256")

    def _verify_proof(self, payload: Buffer, role: bytes, *before: bytes) -> bytes:
        """Check the proof in `payload`, and return its nonce."""
        data = bytes(payload)
        if not is_proof(data):
            raise AuthenticationFailed("it opens without a cluster secret, and this node asks for one")
        nonce, proof = data[len(_MAGIC) : -32], data[-32:]
        if not hmac.compare_digest(proof, self._proof(role, *before, nonce)):
            raise AuthenticationFailed("it has another cluster secret")
        return nonce

    def _derive_macs(self, dialer_nonce: bytes, acceptor_nonce: bytes) -> tuple[FrameMac, FrameMac]:
        return (
            FrameMac(hmac.digest(self._mac_key, b"to acceptor" + dialer_nonce + acceptor_nonce, "sha256")),
            FrameMac(hmac.digest(self._mac_key, b"to dialer" + dialer_nonce + acceptor_nonce, "sha256")),
        )


class FrameMac:
    """Seals the frames of one direction of one connection. Each seal includes the frame's place."""

    __slots__ = ("_count", "_keyed")

    def __init__(self, key: bytes) -> None:
        self._keyed = blake2b(key=key, digest_size=MAC_BYTES)
        self._count = 0

    def sign(self, payload_bytes: int, mac_data: Buffer) -> bytes:
        """Return the seal of the next frame. `sealed` is `mac_input` its payload."""
        mac = self._keyed.copy()
        mac.update(_MAC_HEADER.pack(self._count, payload_bytes))
        mac.update(mac_data)
        self._count += 1
        return mac.digest()

    def verify(self, payload: memoryview) -> memoryview:
        """Return the next frame without its seal. Raises Unproved when the seal is wrong."""
        content, mac = payload[:-MAC_BYTES], payload[-MAC_BYTES:]
        if not hmac.compare_digest(mac, self.sign(len(content), mac_input(content))):
            raise AuthenticationFailed(
                "a frame without the seal that is due: it was changed, repeated, or left out on the way"
            )
        return content


def mac_input(payload: memoryview) -> Buffer:
    """Return the input of the seal: the payload, or its digest if it is long. The sealed length tells them apart."""
    return payload if len(payload) <= _LONG_BYTES else sha256(payload).digest()


def is_proof(payload: Buffer) -> bool:
    return len(payload) == _PROOF_BYTES and payload[: len(_MAGIC)] == _MAGIC


def check_certificate_name(certificate: dict[str, Any], node: str) -> Refusal | None:
    """Return why `certificate` does not belong to `node`, or None.

    A certificate names nodes as hosts, `<node id>.raftq` in any case, or as URIs, `raftq://node/<node id>`. If it names
    no node, it is valid for all."""
    names: Iterable[tuple[str, str]] = certificate.get("subjectAltName", ())
    hosts = [name.removesuffix(_HOST_SUFFIX) for kind, name in names if kind == "DNS" and name.endswith(_HOST_SUFFIX)]
    nodes = [name.removeprefix(_URI_PREFIX) for kind, name in names if kind == "URI" and name.startswith(_URI_PREFIX)]
    if not hosts + nodes or node in nodes or node.lower() in [host.lower() for host in hosts]:
        return None
    return Refusal(f"its certificate is for {', '.join(hosts + nodes)[:200]}, not for {node!r}")
