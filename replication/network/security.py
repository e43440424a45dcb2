"""Mutual authentication between nodes, with the cluster's shared secret, a certificate from the cluster's CA, or both.

This module derives keys from the secret, builds the proofs of the challenge-response handshake, and computes the MAC of
every later frame. It uses no socket (`secure_channel` does), and never logs or displays the secret.

    dialer to acceptor   a nonce d, and HMAC(proof key, "dialer" d)
    acceptor to dialer   a nonce a, and HMAC(proof key, "acceptor" d a)
    dialer to acceptor   its hello, with a MAC whose key is derived from (d, a)
    acceptor to dialer   its hello or a refusal, with a MAC under another key derived from (d, a)
    dialer to acceptor   messages, each with a MAC

This is the three-pass shared-key protocol of Bellare and Rogaway ("Entity Authentication and Key Distribution", 1993,
AKEP2), with a MAC in the first pass too, and with the identities (the hellos) protected by the connection's keys.

Invariant: a node that does not know the secret is not sent a single byte. An attacker who replays a recorded first
message gets a nonce and a proof, and nothing more, because every key depends on both nonces. A frame is accepted only
once, unmodified, in its original order and direction, on its own connection.

During a rotation, a node accepts two secrets, and an open connection changes from one to the other without closing:

    dialer to acceptor   an offer with the fingerprint of the secret that the dialer uses now
    acceptor to dialer   as soon as it accepts that secret: a switch frame, with a MAC whose key is derived from that
                         secret and the same (d, a)
    dialer to acceptor   a switch frame, likewise

With its switch frame, each side proves that it has the other secret. The frames keep their sequence numbers. When a
node stops accepting a secret, it closes every connection whose other end has last proved that secret. An offer is
encoded as a message of an unknown type, so that a release without rotation ignores it.
"""

import hmac
import secrets
import ssl
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b, sha256
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakSet

import msgspec

from raftq.replication.network.wire import Buffer, Malformed, Refusal

#: Minimum length of the cluster secret. A shorter one could be guessed.
SECRET_BYTES_MIN: Final = 32
#: Length of the MAC that follows each frame.
MAC_BYTES: Final = 16
_NONCE_BYTES: Final = 32
#: Prefix of an authentication message. No msgpack value starts with 0xc1, so it cannot be confused with a `Hello`. The
#: number is the protocol version.
_MAGIC: Final = b"\xc1raftq 1"
#: Content of the frame with which one side of a connection changes to another secret.
SWITCH: Final = b"\xc1raftq switch"
_OFFER_TYPE: Final = "secret_offer"
_FINGERPRINT_BYTES: Final = 6
_PROOF_BYTES: Final = len(_MAGIC) + _NONCE_BYTES + 32
#: For a frame longer than this, the MAC is computed over the frame's SHA-256 hash. A frame that goes to several peers
#: is then hashed only once, although each connection has its own MAC key.
_LONG_BYTES: Final = 1024
_MAC_HEADER: Final = struct.Struct(">QI")

#: A certificate names a node with a subject alternative name: a host name with this suffix, or a URI with this prefix.
_HOST_SUFFIX: Final = ".raftq"
_URI_PREFIX: Final = "raftq://node/"


class AuthenticationFailed(Malformed):
    """The other end of a connection did not prove that it belongs to the cluster."""


class PeerTls(Protocol):
    """Supplies the TLS contexts. It is asked for each connection, so that certificates can be rotated while the node
    runs.

    Both contexts must require a certificate from the cluster's CA. They must not check host names, because peers are
    dialed by address and identified by their `Hello`.
    """

    def server_context(self) -> ssl.SSLContext: ...
    def client_context(self) -> ssl.SSLContext: ...


class SecretUser(Protocol):
    def on_secrets_changed(self) -> None: ...


class PeerSecurity:
    """The authentication that this node requires from its peers and presents to them: a shared secret, TLS, both or
    neither.
    """

    def __init__(
        self, secret: bytes | None = None, tls: PeerTls | None = None, *, alternate: bytes | None = None
    ) -> None:
        """`alternate` is another secret, or another form of the secret, which some peers may use.

        Raises ValueError for unsafe settings.
        """
        #: The secret that this node uses, and all secrets that it accepts, beginning with that one.
        self.secret: Secret | None = None
        self.accepted: tuple[Secret, ...] = ()
        #: The connections, which must follow changes of the secrets.
        self.users: WeakSet[SecretUser] = WeakSet()
        #: Address -> number of handshakes that this node has begun with it since the last one that succeeded.
        self._attempts: dict[object, int] = {}
        if secret is not None:
            self.set_secrets([secret] if alternate is None else [secret, alternate])
        self._tls = tls
        self.context(accepted=True)
        self.context(accepted=False)

    def set_secrets(self, materials: Sequence[bytes]) -> None:
        """Use the first of these secrets from now on, and accept only these, also on open connections."""
        self.accepted = tuple(map(Secret, dict.fromkeys(materials)))
        self.secret = self.accepted[0]
        self._attempts.clear()
        for user in list(self.users):
            user.on_secrets_changed()

    def secret_for_dial(self, address: object) -> Secret:
        """Return the secret for a new handshake with `address`.

        An acceptor does not respond to a secret that it lacks, so retries go through all accepted secrets in turn.
        """
        attempt = self._attempts.get(address, 0)
        self._attempts[address] = attempt + 1
        return self.accepted[attempt % len(self.accepted)]

    def on_dial_verified(self, address: object) -> None:
        self._attempts.pop(address, None)

    def accept(self, payload: Buffer) -> tuple[Secret, bytes, Nonces]:
        """Verify a dialer's first handshake message. Return the secret that it used, the response, and the nonces."""
        *others, last = self.accepted
        for secret in others:
            with suppress(AuthenticationFailed):
                return secret, *secret.accept(payload)
        return last, *last.accept(payload)

    def context(self, *, accepted: bool) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection, or None if TLS is not used."""
        if self._tls is None:
            return None
        context = self._tls.server_context() if accepted else self._tls.client_context()
        if context.verify_mode is not ssl.CERT_REQUIRED or context.check_hostname:
            raise ValueError("TLS between peers must require a certificate of both sides, and check no host name")
        return context

    def describe(self) -> str:
        """Return which authentication mechanisms are in use, as a text for the log. It contains no secrets."""
        mechanisms = ["a cluster secret"] * (self.secret is not None) + ["TLS"] * (self._tls is not None)
        return " and ".join(mechanisms) or "neither a cluster secret nor TLS"


class Nonces(NamedTuple):
    """The random values of one handshake, from which the MAC keys of its connection are derived."""

    dialer: bytes
    acceptor: bytes


class FrameMacs(NamedTuple):
    """The MAC states of the two directions of one connection."""

    outgoing: FrameMac
    incoming: FrameMac


class Secret:
    def __init__(self, material: bytes) -> None:
        if len(material) < SECRET_BYTES_MIN:
            raise ValueError(f"a cluster secret of less than {SECRET_BYTES_MIN} bytes")
        #: Identifies the secret in logs and for operators, without revealing it.
        self.fingerprint = hmac.digest(material, b"raftq fingerprint 1", "sha256")[:_FINGERPRINT_BYTES].hex()
        #: Content of the frame with which a dialer asks to change a connection to this secret.
        self.offer = _offer(self.fingerprint)
        #: Master key from which the secret keys of AWS (SQS) clients are derived. A client that has it can sign as any
        #: other client.
        self.aws_key = hmac.digest(material, b"raftq sqs 1", "sha256")
        self._proof_key = hmac.digest(material, b"raftq peers 1 proof", "sha256")
        self._mac_key = hmac.digest(material, b"raftq peers 1 seal", "sha256")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self._proof_key == other._proof_key

    def __hash__(self) -> int:
        return hash(self.fingerprint)

    def open(self) -> tuple[bytes, bytes]:
        """Start the handshake as the dialer. Return the new nonce, and the first message, which contains it."""
        nonce = secrets.token_bytes(_NONCE_BYTES)
        return nonce, _MAGIC + nonce + self._proof(b"dialer", nonce)

    def accept(self, payload: Buffer) -> tuple[bytes, Nonces]:
        """Verify the dialer's first handshake message. Return the response, and the nonces of both sides."""
        nonces = Nonces(self._verify_proof(payload, b"dialer"), secrets.token_bytes(_NONCE_BYTES))
        return _MAGIC + nonces.acceptor + self._proof(b"acceptor", *nonces), nonces

    def verify_response(self, nonce: bytes, payload: Buffer) -> Nonces:
        """Verify the acceptor's handshake response `payload` against the dialer's `nonce`, and return both nonces."""
        return Nonces(nonce, self._verify_proof(payload, b"acceptor", nonce))

    def derive_macs(self, nonces: Nonces, *, accepted: bool) -> FrameMacs:
        """Return new MAC states for the acceptor's or the dialer's end of a connection."""
        to_acceptor, to_dialer = (
            FrameMac(hmac.digest(self._mac_key, direction + b"".join(nonces), "sha256"))
            for direction in (b"to acceptor", b"to dialer")
        )
        return FrameMacs(to_dialer, to_acceptor) if accepted else FrameMacs(to_acceptor, to_dialer)

    def _proof(self, role: bytes, *nonces: bytes) -> bytes:
        return hmac.digest(self._proof_key, role + b"".join(nonces), "sha256")

    def _verify_proof(self, payload: Buffer, role: bytes, *before: bytes) -> bytes:
        """Verify the HMAC in the handshake message `payload`, and return the nonce in it."""
        data = bytes(payload)
        if not is_proof(data):
            raise AuthenticationFailed("it opens without a cluster secret, and this node asks for one")
        nonce = data[len(_MAGIC) : -32]
        proof = data[-32:]
        if not hmac.compare_digest(proof, self._proof(role, *before, nonce)):
            raise AuthenticationFailed("it has another cluster secret")
        return nonce


class FrameMac:
    """Computes the MACs for one direction of one connection. Each MAC covers the frame's sequence number."""

    __slots__ = ("_count", "_keyed")

    def __init__(self, key: bytes) -> None:
        self._keyed = blake2b(key=key, digest_size=MAC_BYTES)
        self._count = 0

    def continue_from(self, previous: FrameMac) -> FrameMac:
        """Take over the sequence number of `previous`, so that a change of keys lets no frame be replayed."""
        self._count = previous._count
        return self

    def sign(self, payload_bytes: int, mac_data: Buffer) -> bytes:
        """Return the MAC of the next frame. `mac_data` is `mac_input(payload)`."""
        mac = self._keyed.copy()
        mac.update(_MAC_HEADER.pack(self._count, payload_bytes))
        mac.update(mac_data)
        self._count += 1
        return mac.digest()

    def verify(self, payload: memoryview) -> memoryview:
        """Verify the MAC of the next frame, and return the frame without it.

        Raises AuthenticationFailed if the MAC is wrong.
        """
        content = payload[:-MAC_BYTES]
        mac = payload[-MAC_BYTES:]
        if not hmac.compare_digest(mac, self.sign(len(content), mac_input(content))):
            raise AuthenticationFailed("a frame has a wrong MAC: frames were changed, repeated, or left out on the way")
        return content


def mac_input(payload: memoryview) -> Buffer:
    """Return what the MAC covers: the payload, or its SHA-256 hash if it is long.

    The MAC also covers the length, which tells the two cases apart.
    """
    return payload if len(payload) <= _LONG_BYTES else sha256(payload).digest()


def _offer(fingerprint: str) -> bytes:
    return msgspec.msgpack.encode({"type": _OFFER_TYPE, "fingerprint": fingerprint})


OFFER_BYTES: Final = len(_offer("00" * _FINGERPRINT_BYTES))
#: The part that all offers have in common.
OFFER_PREFIX: Final = _offer("00" * _FINGERPRINT_BYTES)[: -2 * _FINGERPRINT_BYTES]


def is_proof(payload: Buffer) -> bool:
    return len(payload) == _PROOF_BYTES and payload[: len(_MAGIC)] == _MAGIC


def check_certificate_name(certificate: dict[str, Any], node: str) -> Refusal | None:
    """Return a refusal if `certificate` is not valid for `node`, else None.

    A certificate names nodes as hosts, `<node id>.raftq` (case-insensitive), or as URIs, `raftq://node/<node id>`. A
    certificate that names no node is valid for all nodes.
    """
    names: Iterable[tuple[str, str]] = certificate.get("subjectAltName", ())
    hosts = [name.removesuffix(_HOST_SUFFIX) for kind, name in names if kind == "DNS" and name.endswith(_HOST_SUFFIX)]
    nodes = [name.removeprefix(_URI_PREFIX) for kind, name in names if kind == "URI" and name.startswith(_URI_PREFIX)]
    if not hosts + nodes or node in nodes or node.lower() in [host.lower() for host in hosts]:
        return None
    return Refusal(f"its certificate is for {', '.join(hosts + nodes)[:200]}, not for {node!r}")
