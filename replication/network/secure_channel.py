"""Converts between the bytes of one peer connection and frames, with optional TLS and authentication.

Depending on `PeerSecurity`, a channel runs TLS, a challenge-response handshake with the cluster secret, and a MAC on
each frame. It follows changes of the secret while it is open, and never blocks.

Invariant: until the required authentication has succeeded, no frame is accepted or sent other than those of the
authentication handshake. At most one partial frame is buffered.
"""

import ssl
from collections.abc import Callable
from typing import Any, Final, Protocol

from raftq.common.tls_trust import extension_hint, handshake_failure_reason
from raftq.replication.network import wire
from raftq.replication.network.security import (
    MAC_BYTES,
    OFFER_BYTES,
    OFFER_PREFIX,
    SWITCH,
    AuthenticationFailed,
    FrameMacs,
    Nonces,
    PeerSecurity,
    Secret,
    check_certificate_name,
    mac_input,
)
from raftq.replication.network.wire import Buffer, Malformed, Refusal

#: A frame up to this size is concatenated with its MAC, so that both go out in one write.
_COALESCE_BYTES: Final = 16 << 10
#: Encrypted data is flushed to the socket when more than this is buffered.
_ENCRYPTED_BYTES: Final = 256 << 10
_SWITCH_BYTES: Final = len(SWITCH) + MAC_BYTES


class Transport(Protocol):
    """The methods that a channel needs from asyncio's and uvloop's transports, which have no common base class."""

    def write(self, data: bytes | bytearray) -> None: ...
    def close(self) -> None: ...
    def abort(self) -> None: ...
    def is_closing(self) -> bool: ...
    def get_write_buffer_size(self) -> int: ...
    def get_extra_info(self, name: str) -> Any: ...


class Channel:
    """Framing, encryption and authentication for one connection.

    Call `begin` when the connection is made. Pass received bytes to `decrypt`, and its result to `frames`; both raise
    Malformed. `on_ready` is called once, when frames can be sent.
    """

    def __init__(
        self, transport: Transport, security: PeerSecurity, *, accepted: bool, on_ready: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._accepted = accepted
        self._on_ready = on_ready
        self._security = security
        #: The secret that the other end has proved last, or must prove in the handshake that this node has opened.
        self._peer_secret: Secret | None = None
        #: The secret from which the MACs of outgoing frames are derived.
        self._own_secret: Secret | None = None
        #: The dialer's latest offer. The handshake counts as an offer of its secret.
        self._offer = b""
        self._admitted = False
        self._address: object = None
        context = security.context(accepted=accepted)
        self._tls = None if context is None else _Tls(transport, context, accepted=accepted)
        self._write_raw: Callable[[bytes | bytearray], None] = transport.write if self._tls is None else self._tls.write
        self._splitter = wire.Splitter(wire.HELLO_BYTES_MAX)
        #: Function that takes received bytes and returns the payloads of the frames that they complete.
        self.frames = self._splitter.feed if security.secret is None else self._verified_frames
        self._nonces = Nonces(b"", b"")
        self._macs: FrameMacs | None = None
        self._nothing_received = True
        #: True once the handshakes are done and frames can be sent.
        self.ready = False
        #: True if the other end presented valid credentials. With a secret but no TLS this is no proof yet, because a
        #: dialer may have replayed a recorded first message.
        self.authenticated = False
        security.users.add(self)

    def begin(self) -> None:
        if self._tls is None:
            self._start_authentication()
        else:
            self._tls.handshake()

    def allow_large_frames(self) -> None:
        """Raise the frame size limit. Called when the peer has been admitted."""
        self._splitter.limit = wire.FRAME_BYTES_MAX
        self._admitted = True
        self._follow_secret()  # the secrets may have changed during the handshake

    def on_secrets_changed(self) -> None:
        """Close the connection if its secret is no longer accepted. Otherwise, switch it to the secret in use."""
        if self._peer_secret is None or self._transport.is_closing():
            return
        if self._peer_secret not in self._security.accepted:
            self._transport.abort()
        elif self._admitted:
            try:
                self._follow_secret()
            except Malformed:
                self._transport.abort()

    def _follow_secret(self) -> None:
        """As the dialer, offer the secret that this node uses. As the acceptor, switch to the offered secret."""
        if self._accepted:
            for secret in self._security.accepted:
                if secret.offer == self._offer:
                    self._switch_to(secret)
        elif (used := self._security.secret) is not None and used.offer != self._offer:
            self._offer = used.offer
            self.write(wire.framed(used.offer))

    def _switch_to(self, secret: Secret) -> None:
        """Derive the MACs of outgoing frames from `secret`, beginning with a switch frame."""
        assert self._macs is not None
        if secret == self._own_secret:
            return
        outgoing = secret.derive_macs(self._nonces, accepted=self._accepted).outgoing
        self._macs = self._macs._replace(outgoing=outgoing.continue_from(self._macs.outgoing))
        self._own_secret = secret
        self.write(wire.framed(SWITCH))

    def _receive_switch(self, payload: memoryview) -> None:
        """Verify a switch frame with each accepted secret. The dialer responds with its own switch frame."""
        assert self._macs is not None
        for secret in self._security.accepted:
            incoming = secret.derive_macs(self._nonces, accepted=self._accepted).incoming
            try:
                incoming.continue_from(self._macs.incoming).verify(payload)
            except AuthenticationFailed:
                continue
            self._macs = self._macs._replace(incoming=incoming)
            self._peer_secret = secret
            if not self._accepted:
                self._switch_to(secret)
            return
        raise AuthenticationFailed("it has switched to a cluster secret that this node lacks")

    def decrypt(self, data: bytes) -> bytes:
        """Return the plaintext of the received bytes `data`. Without TLS, that is `data` itself."""
        if self._nothing_received:
            self._nothing_received = False
            if self._tls is None and data[:1] in b"\x15\x16" and data[1:2] == b"\x03":
                raise AuthenticationFailed("it speaks TLS, and this node does not")
        if self._tls is None:
            return data
        was_established = self._tls.established
        decrypted = self._tls.decrypt(data)
        if self._tls.established and not was_established:
            self._start_authentication()
        return decrypted

    def _verified_frames(self, data: bytes) -> list[memoryview]:
        return [
            content for payload in self._splitter.feed(data) if (content := self._verify_payload(payload)) is not None
        ]

    def write(self, frame: bytes | bytearray, mac_data: Buffer | None = None) -> None:
        """Send a frame, with its MAC if a secret is used.

        `mac_data` is `mac_input(payload)`, if the caller has already computed it. Raises Malformed when TLS fails.
        """
        if self._macs is None:
            self._write_raw(frame)
            return
        payload = memoryview(frame)[wire.PREFIX_BYTES :]
        mac = self._macs.outgoing.sign(len(payload), mac_input(payload) if mac_data is None else mac_data)
        if len(frame) <= _COALESCE_BYTES:
            self._write_raw(frame + mac)
        else:
            self._write_raw(frame)
            self._write_raw(mac)

    def refusal(self, node: str) -> Refusal | None:
        """Return a refusal if the other end's TLS certificate is not valid for `node`, else None."""
        return None if self._tls is None else check_certificate_name(self._tls.certificate, node)

    def _start_authentication(self) -> None:
        """Start the handshake with the cluster secret, if there is one.

        Called when TLS is established, or at once without TLS.
        """
        if self._security.secret is None:
            self._mark_ready()
        elif not self._accepted:
            if len(self._security.accepted) > 1:
                self._address = self._transport.get_extra_info("peername")
            self._peer_secret = self._security.secret_for_dial(self._address)
            nonce, opening = self._peer_secret.open()
            self._nonces = Nonces(nonce, b"")
            self._write_raw(wire.framed(opening))

    def _mark_ready(self) -> None:
        self.ready = True
        self.authenticated = self._security.secret is not None or self._tls is not None
        self._on_ready()

    def _verify_payload(self, payload: memoryview) -> memoryview | None:
        """Verify a received frame and return its content.

        Return None if the frame was part of the authentication handshake, or of a change of the secret.
        """
        if self._macs is not None:
            if len(payload) == _SWITCH_BYTES and bytes(payload[:-MAC_BYTES]) == SWITCH:
                self._receive_switch(payload)
                return None
            content = self._macs.incoming.verify(payload)
            if len(content) == OFFER_BYTES and self._accepted and bytes(content).startswith(OFFER_PREFIX):
                self._offer = bytes(content)
                self._follow_secret()
                return None
            return content
        if self._accepted:
            self._peer_secret, response, self._nonces = self._security.accept(payload)
            self._write_raw(wire.framed(response))
        else:
            assert self._peer_secret is not None
            self._nonces = self._peer_secret.verify_response(self._nonces.dialer, payload)
            self._security.on_dial_verified(self._address)
        self._macs = self._peer_secret.derive_macs(self._nonces, accepted=self._accepted)
        self._own_secret = self._peer_secret
        self._offer = self._peer_secret.offer
        self._splitter.trailer = MAC_BYTES
        self._mark_ready()
        return None


class _Tls:
    """TLS on top of a transport, using in-memory buffers.

    asyncio's own TLS would hide a connection until its handshake is done. This way a connection is counted and limited
    from the start, and all unsent data is in one buffer.
    """

    def __init__(self, transport: Transport, context: ssl.SSLContext, *, accepted: bool) -> None:
        self._transport = transport
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=accepted)
        #: Whether the TLS handshake is done, and the certificate of the other end.
        self.established = False
        self.certificate: dict[str, Any] = {}

    def decrypt(self, data: bytes) -> bytes:
        self._incoming.write(data)
        if not self.established:
            self.handshake()
        return self._read() if self.established else b""

    def handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            raise _tls_error(error) from None
        finally:
            self._flush()  # on failure, this sends the TLS alert with the reason
        self.certificate = self._tls.getpeercert() or {}
        if not self.certificate:
            raise AuthenticationFailed("it showed no certificate")
        self.established = True

    def write(self, data: bytes | bytearray) -> None:
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
                if self._outgoing.pending > _ENCRYPTED_BYTES:
                    self._flush()
        except ssl.SSLError as error:
            raise _tls_error(error) from None
        self._flush()

    def _read(self) -> bytes:
        parts = []
        try:
            while self._incoming.pending or self._tls.pending():
                parts.append(self._tls.read(_ENCRYPTED_BYTES))
                if not parts[-1]:
                    raise AuthenticationFailed("it ended TLS, but not its connection")
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _tls_error(error) from None
        finally:
            self._flush()
        return b"".join(parts)

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())


def _tls_error(error: ssl.SSLError) -> AuthenticationFailed:
    return AuthenticationFailed(
        ": ".join(filter(None, ["TLS fails", handshake_failure_reason(error), extension_hint(error)]))
    )
