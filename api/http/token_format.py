"""Generates, formats, parses and hashes API tokens, which have the form `rq_<id>_<secret>`.

The id is public, and identifies the token in lists, logs and responses. The secret is shown once, to the client that
creates the token. The cluster stores only its SHA-256 digest. No slow hash is necessary: unlike a password, a secret of
256 random bits cannot be guessed.
"""

import hashlib
import re
import secrets
from typing import NamedTuple

_ID_BYTES = 6
_SECRET_BYTES = 32
#: A complete token. Its secret of 32 bytes takes 43 characters of base64url.
_TEXT = re.compile(r"rq_([0-9a-f]{12})_([A-Za-z0-9_-]{43})", re.ASCII)
_IN_TEXT = re.compile(r"rq_([0-9a-f]{12})_[A-Za-z0-9_-]+", re.ASCII)


class Token(NamedTuple):
    id: str
    secret: str

    def __repr__(self) -> str:
        """Leave the secret out, so that no log reveals it by mistake."""
        return f"Token(id={self.id!r})"


def new() -> Token:
    return Token(secrets.token_hex(_ID_BYTES), secrets.token_urlsafe(_SECRET_BYTES))


def text(token: Token) -> str:
    return f"rq_{token.id}_{token.secret}"


def parse(text: str) -> Token | None:
    """Return None when the text is not a token."""
    match = _TEXT.fullmatch(text)
    return Token(match[1], match[2]) if match else None


def digest(secret: str) -> bytes:
    """Return the SHA-256 hash of a secret, which is all that the cluster stores of it."""
    return hashlib.sha256(secret.encode("ascii")).digest()


def redacted(text: str) -> str:
    """Replace the secret of each token in the text with `***`, even if the token is truncated."""
    return _IN_TEXT.sub(r"rq_\1_***", text)
