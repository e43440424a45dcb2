"""Verifies AWS Signature Version 4, in the Authorization header and in presigned URLs.

The access key id is the id of a raftq token. The secret key is derived from the cluster's secret, so that every node
can compute it, and neither tables nor backups contain it. A signature covers the body. Invariant: before the signature
is verified, a node does nothing but read the request, and it reads the body only if the request's head names a valid
token and a current time.
"""

import hmac
import re
from base64 import urlsafe_b64encode
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from time import monotonic
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote

from aiohttp import hdrs
from msgspec import Struct

from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.sqs.errors import SqsError
from raftq.queues.features.tokens import ID, TokenRecord

ALGORITHM: Final = "AWS4-HMAC-SHA256"
#: Matches an Authorization header up to the signature's digits.
_AUTHORIZATION: Final = re.compile(ALGORITHM + r"\s+Credential=([^,\s]+),\s*SignedHeaders=([^,\s]+),\s*Signature=")
_SIGNATURE_DIGITS: Final = 64
_SIGNATURE: Final = re.compile(f"[0-9a-f]{{{_SIGNATURE_DIGITS}}}")
_SCOPE: Final = re.compile(r"([^/]+)/([0-9]{8})/([^/]+)/([^/]+)/aws4_request")
_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_SKEW_SECONDS: Final = 15 * 60
#: Longest validity of a presigned URL that AWS accepts, in seconds.
_EXPIRES_MAX: Final = 7 * 24 * 3600


class CredentialScope(NamedTuple):
    """The parts of a signature's `Credential` field. A client signs with the same values for a day."""

    key_id: str
    date: str
    region: str
    service: str


class Signature(Struct):
    """The parsed signature of a request, with the headers, query and time that it covers."""

    scope: CredentialScope
    #: Time of the request, in the format of `X-Amz-Date`.
    time: str
    signed_headers: str
    signature: str
    #: The query parameters except X-Amz-Signature. In a presigned URL they include the other signature fields.
    query: list[tuple[str, str]]
    expires_seconds: int = _SKEW_SECONDS


def secret_key(cluster_key: bytes, token: TokenRecord) -> str:
    """Return the AWS secret access key of a token."""
    digest = hmac.digest(cluster_key, token.id.encode() + token.digest, "sha256")
    return urlsafe_b64encode(digest).decode().rstrip("=")


def parse(ctx: RequestContext) -> Signature | None:
    """Parse the signature in the query or the Authorization header.

    Return None for an unsigned request. Raises SqsError.
    """
    headers = ctx.request.headers
    query = parse_qsl(ctx.target.partition("?")[2], keep_blank_values=True) if "?" in ctx.target else []
    if query and "X-Amz-Signature" in (parameters := dict(query)):
        credential = parameters.get("X-Amz-Credential", "")
        signed = parameters.get("X-Amz-SignedHeaders", "")
        signature = parameters["X-Amz-Signature"]
        time = parameters.get("X-Amz-Date", "")
        expires = parameters.get("X-Amz-Expires", "")
        if not (expires.isascii() and expires.isdecimal() and 0 < int(expires[:9]) <= _EXPIRES_MAX):
            raise _incomplete("X-Amz-Expires")
        expires_seconds = int(expires)
        query = [pair for pair in query if pair[0] != "X-Amz-Signature"]
    elif (text := headers.get(hdrs.AUTHORIZATION, "")).startswith("AWS"):
        text = text.strip()
        signature = text[-_SIGNATURE_DIGITS:]
        parsed = _parse_authorization(text[:-_SIGNATURE_DIGITS])
        if parsed is None or not _SIGNATURE.fullmatch(signature):
            raise _incomplete("Authorization")
        credential, signed = parsed
        time = headers.get("X-Amz-Date", "")
        expires_seconds = _SKEW_SECONDS
    else:
        return None
    scope = _parse_scope(credential)
    if scope is None or scope.date != time[:8]:
        raise _incomplete("Credential")
    return Signature(scope, time, signed, signature, query, expires_seconds)


@lru_cache(256)  # cached, because a client sends the same credential and header names for a day
def _parse_authorization(text: str) -> tuple[str, str] | None:
    """Return the credential and the signed headers that an Authorization header names before the signature."""
    match = _AUTHORIZATION.fullmatch(text)
    return None if match is None else (match[1], match[2])


@lru_cache(256)
def _parse_scope(credential: str) -> CredentialScope | None:
    match = _SCOPE.fullmatch(credential)
    return None if match is None else CredentialScope(*match.groups())


def _incomplete(name: str) -> SqsError:
    return SqsError("IncompleteSignatureException", f"{name} is missing or malformed in the signature of the request.")


async def identify(ctx: RequestContext, signature: Signature | None) -> TokenRecord:
    """Return the token that the request claims to be signed with. Raises SqsError, and Problem 503."""
    if signature is None:
        raise SqsError("MissingAuthenticationTokenException", "Sign the request: `raftq tokens aws` prints the keys.")
    if ctx.node.secrets is None:
        detail = "This cluster has no secret, and cannot check signatures: give all nodes a peer_secret_file."
        raise SqsError("InvalidClientTokenId", detail)
    _check_time(ctx, signature)
    replica = ctx.node.replica
    key_id = signature.scope.key_id
    token = replica.stale().token(key_id)
    if token is None and ID.fullmatch(key_id):
        await ctx.shared.token_lookups.catch_up()
        token = replica.stale().token(key_id)
    if token is None or grants.has_expired(ctx.node, token):
        raise SqsError("InvalidClientTokenId", "The token of this access key is unknown, revoked or expired.")
    return token


@lru_cache(64)  # `strptime` is slow, and all requests of one second have the same text
def _parse_time(text: str) -> float:
    """Return the seconds since 1970 of an `X-Amz-Date`. Raises SqsError."""
    try:
        return datetime.strptime(text, _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise _incomplete("X-Amz-Date") from None


def _check_time(ctx: RequestContext, signature: Signature) -> None:
    signed = _parse_time(signature.time)
    replica = ctx.node.replica
    age = (replica.wall_ms() - replica.ahead_ms() + replica.jump_ms()) / 1000 - signed
    if not -_SKEW_SECONDS <= age <= signature.expires_seconds:
        reason = "expired" if age > 0 else "not yet current"
        detail = (
            f"Signature {reason}: {signature.time} is too far from the time of this node. Check the client's clock."
        )
        raise SqsError("InvalidSignatureException", detail)


def verify(ctx: RequestContext, signature: Signature, token: TokenRecord, body: bytes) -> None:
    """Compute the request's signature with the token's secret key.

    During a rotation of the cluster secret, the token has a key for each secret. Raises SqsError if the client's
    signature matches none.
    """
    headers = ctx.request.headers
    header_names = signature.signed_headers.split(";")
    if "host" not in header_names:
        raise _incomplete("host")
    hashed = sha256(body).hexdigest()
    if headers.get("X-Amz-Content-Sha256", hashed) != hashed:
        raise SqsError("InvalidSignatureException", "X-Amz-Content-Sha256 is not the SHA-256 of the body.")
    lines = [
        ctx.request.method,
        quote(ctx.target.partition("?")[0], safe="/~"),
        # Sort by name, then by value. Joined pairs would put `AttributeName.10=` before `AttributeName.1=`.
        "&".join(
            "=".join(pair)
            for pair in sorted((_percent_encode(name), _percent_encode(value)) for name, value in signature.query)
        ),
        *[f"{name}:{_canonical_header_value(headers.getall(name, []))}" for name in header_names],
        "",
        signature.signed_headers,
        hashed,
    ]
    _, date, region, service = signature.scope
    scope = f"{date}/{region}/{service}/aws4_request"
    text = "\n".join([ALGORITHM, signature.time, scope, sha256("\n".join(lines).encode()).hexdigest()])
    secrets = ctx.node.secrets
    assert secrets is not None
    for fingerprint, cluster_key in secrets.aws_keys.items():
        key = _signing_key(secret_key(cluster_key, token), date, region, service)
        if hmac.compare_digest(hmac.digest(key, text.encode(), "sha256").hex(), signature.signature):
            if fingerprint == secrets.old_fingerprint:
                ctx.shared.old_aws_key_uses.setdefault(fingerprint, {})[token.id] = monotonic()
            return
    raise SqsError(
        "InvalidSignatureException",
        "The request signature we calculated does not match the signature you provided. Check your secret key. "
        "After a rotation of the cluster secret, `raftq tokens aws` prints the new one.",
    )


def _percent_encode(text: str) -> str:
    return quote(text, safe="-_.~")


def _canonical_header_value(values: Iterable[str]) -> str:
    return ",".join(" ".join(value.split()) for value in values)


@lru_cache(1024)  # a signing key is constant for each token, day and region
def _signing_key(secret: str, date: str, region: str, service: str) -> bytes:
    key = b"AWS4" + secret.encode()
    for part in (date, region, service, "aws4_request"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key
