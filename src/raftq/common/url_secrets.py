"""Hides the passwords and keys of URLs in the texts that raftq stores or prints, such as the errors of HTTP libraries.

Apply it before a text is truncated, since the first half of a URL does not show that it ends in a password. Never apply
it to a body or a result. The command also imports this module on a Python that is too old for raftq.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

MASK = "***"

# The patterns take linear time: a repetition is either bounded, or cannot pass the start of another match, or matches.
# They stop at a double quote and at a backslash, so that a line of JSON stays valid.
_PASSWORD = re.compile(
    r"""
    (://[^\s/:"\\\[]*:)                         # the user, who may have an e-mail address
    (?!\d+[?\#])                                # a port, before a query that has an @
    [^\s/"\\]+(?=@)
    |
    (://[^\s/:"\\\[@]*:)
    (?!\d*[/?\#,;])                             # a port
    [^\s:"\\@]+(?=@)                            # a password whose slashes are not escaped
    """,
    re.VERBOSE,
)
_PARAMETER = re.compile(
    r"""
    (
        (?:[?&\#]|&amp;)
        (?:
            [\w.-]{0,64}(?:[_.-]key|(?-i:Key)|(?:api|access|secret)key|token|secret|passw(?:or)?d|signature|credential)
            | key | sig | pwd | pass | auth | appid
        )=
    )
    [^\s&"\\]*[^\s&"\\'<>)\]},.:;]              # without the punctuation of the text around the URL
    """,
    re.VERBOSE | re.IGNORECASE,
)
_SCHEME = re.compile(r"[^:]*://")
_NEXT_URL = re.compile(r",(?=\s*\w+://)")


def without_secrets(text: str) -> str:
    """Hide the password of each URL in the text, and the values of query parameters such as `api_key` and `token`."""
    text = _PASSWORD.sub(lambda found: f"{found[1] or found[2]}{MASK}", text)
    return _PARAMETER.sub(rf"\1{MASK}", text)


def hidden_failure_fields(fields: Mapping[str, Any]) -> dict[str, str]:
    """Return the `reason` and the `traceback` among the fields of a settlement, without their secrets."""
    texts = {name: fields.get(name) for name in ("reason", "traceback")}
    return {name: without_secrets(text) for name, text in texts.items() if isinstance(text, str)}


def printable_urls(text: str) -> str:
    """Like `without_secrets`, for a setting that consists of URLs, which may be invalid or lack their scheme."""
    return without_secrets(",".join(map(_without_password, _NEXT_URL.split(text))))


def _without_password(url: str) -> str:
    """Hide everything between the user and the last @, whatever characters it has."""
    before_host, _, host = url.rpartition("@")
    found = _SCHEME.match(before_host)
    scheme = found[0] if found else ""
    user, has_password, _ = before_host[len(scheme) :].partition(":")
    return f"{scheme}{user}:{MASK}@{host}" if has_password else url
