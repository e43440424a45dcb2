"""Hides the passwords and keys of URLs in the texts that raftq stores or prints, such as the errors of HTTP libraries.

Apply it before a text is truncated, since the first half of a URL does not show that it ends in a password. Never apply
it to a body or a result. The command also imports this module on a Python that is too old for raftq.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any

MASK = "***"

# The patterns take linear time: a repetition is either bounded, or cannot pass the start of another match, or matches.
# They stop at a double quote and at a backslash, so that a line of JSON stays valid.
_PASSWORD = re.compile(
    r"""
    (
        :(?://|\\+/\\+/)                        # PHP's JSON escapes the slashes
        [^\s/:"\\\[,|]*:                        # the user, who may have an e-mail address
    )
    (?!\d+[?\#]|\d{2,5}[',|])                   # a port, before a query or another field that has an @
    [^\s/"\\]+(?=@(?!sha256:))                  # not the tag of a container image
    |
    (://[^\s/:"\\\[,|@]*:)
    (?!\d*[/?\#,;]|\d{2,5}['|])                 # a port
    [^\s:"\\@]+(?=@(?!sha256:))                 # a password whose slashes are not escaped
    """,
    re.VERBOSE,
)
_TOKEN = re.compile(
    r"""
    (https?://)[\w-]{20,}(?=@|:x-oauth-basic@)  # in place of a user, as for Git
    |
    (/bot\d{1,20}:)[\w-]{20,}                   # Telegram
    """,
    re.VERBOSE,
)
_PARAMETER = re.compile(
    r"""
    (
        (?:
            [?&\#] | &amp; | \\u0026            # the last is from Go's JSON
            | %3F | %26                         # in a URL that is a parameter of another
            | ;(?=password=|pwd=)               # as for JDBC and ODBC
        )
        (?:(?:[\w.\[\]-]|%5[BD]){0,64}(?:\[|%5B))?  # as in `auth[token]`
        (?:
            [\w.-]{0,64}
            (?:[_.-]key|(?-i:Key)|(?:api|app|auth|access|secret)key|token|secret|passw(?:or)?d|signature|credential)
            | key | sig | pwd | pass | auth | appid | jwt
        )
        (?:\]|%5D)?(?:=(?!=)|%3D)              # no comparison in a line of code
    )
    [^\s&"\\]*[^\s&"\\'<>)\]},.:;]              # without the punctuation of the text around the URL
    """,
    re.VERBOSE | re.IGNORECASE,
)
# A library that cannot parse a URL quotes the piece that it has not understood, which is often the password.
_PIECE = re.compile(
    r"""
    (
        (?:nonnumeric|Invalid)\ port:\ '                                # urllib, httpx
        | Port\ could\ not\ be\ cast\ to\ integer\ value\ as\ '         # urllib.parse
        | Failed\ to\ parse:\ '[^\s:'"\\]*:(?!//)                       # requests
        | invalid\ percent-encoded\ token:\ \\?"                        # libpq
    )
    [^\s'"\\]+
    |
    (
        (?:adapters\ were\ found\ for\ '|NonHttpUrlClientError:\ )      # requests and aiohttp, without a scheme
        [^\s:'"\\]*:(?!//)
        | failed\ to\ resolve\ host\ '                                  # psycopg, if the password has an @
    )
    [^\s'"\\]+(?=@)
    """,
    re.VERBOSE,
)
_BAD_PORT = re.compile(r"nonnumeric port|Invalid port|port can't be converted")
_BAD_NUMBER = re.compile(r"""(for int\(\) with base 10: ')[^\s'"\\]+""")
# The patterns above need about 0.2 seconds for a megabyte. So each runs only where a fast search has found its hint: a
# piece that each of its matches contains.
_PIECE_HINTS = (" port: '", " value as '", "to parse: '", "encoded token: ", "found for '", "ClientError: ", " host '")
#: The last three characters of each name in _PARAMETER, and the `=` behind them.
_PARAMETER_HINT = re.compile(
    r"=(?<=(?:key|ken|ret|ord|swd|ure|ial|sig|pwd|ass|uth|pid|jwt|..\]|%5D)=)",
    re.IGNORECASE,
)
#: No match of _TOKEN, _PASSWORD or _PARAMETER contains a space or a double quote, so none crosses the end of a block.
_BLOCK = re.compile(r'.{1,1024}[^\s"]*', re.DOTALL)
_REST_OF_WORD = re.compile(r'[^\s"]*')
#: What precedes the secret in the path of a webhook. It begins with a slash, so that the search is fast.
_WEBHOOK = re.compile(
    r"""
    /(?:
        (?<=(?i:hook)/) | (?<=(?i:hooks)/)
        | (?:services|triggers|workflows)/T[A-Z\d]+/                    # a team of Slack
    )
    """,
    re.VERBOSE,
)
_PATH = re.compile(
    r"""
    (
        ://[^\s/"'\\]*
        | url:\  | \)':\  | "(?:GET|HEAD|POST|PUT|PATCH|DELETE)\        # urllib3: an error, a retry and a request line
        | control\ characters\.\ '                                      # urllib
    )
    (/[^\s?\#"'\\]*)
    """,
    re.VERBOSE,
)
#: The first characters stay, so that people can tell their webhooks apart.
_LONG_NAME = re.compile(r"([\w-]{4})[\w-]{16,}", re.ASCII)
#: `start_without_secrets` ends with the word that passes this length.
START_CHARACTERS = 8192

_SCHEME = re.compile(r"[^:]*://")
_NEXT_URL = re.compile(r",(?=\s*\w+://)")


def without_secrets(text: str) -> str:
    """Hide the password of each URL in the text, the secret of a webhook, and parameters such as `api_key`."""
    return _hide(text, text)


def start_without_secrets(text: str) -> str:
    """Like `without_secrets`, but leave out the rest of a long text. The cut is between two words, and so in no URL."""
    rest_of_word = _REST_OF_WORD.match(text, START_CHARACTERS)
    if rest_of_word is None or rest_of_word.end() == len(text):
        return without_secrets(text)
    return f"{_hide(text[: rest_of_word.end()], text)} ..."


def _hide(text: str, whole_text: str) -> str:
    if _may_have_credentials(text):
        text = _hide_in_blocks(_TOKEN, _may_have_credentials, text)
        text = _hide_in_blocks(_PASSWORD, _may_have_credentials, text)
    if any(map(text.__contains__, _PIECE_HINTS)):
        text = _PIECE.sub(_masked, text)
    if _BAD_NUMBER.search(text) and _BAD_PORT.search(whole_text):  # the cause of that error repeats the piece
        text = _BAD_NUMBER.sub(_masked, text)
    if _WEBHOOK.search(text):
        text = _PATH.sub(_without_webhook_secret, text)
    if _may_have_parameter(text):
        text = _hide_in_blocks(_PARAMETER, _may_have_parameter, text)
    return text


def _without_webhook_secret(found: re.Match[str]) -> str:
    before, path = found.groups()
    start = webhook.end() if (webhook := _WEBHOOK.search(path)) else len(path)
    return before + path[:start] + _LONG_NAME.sub(_masked, path[start:])


def cause_without_port(cause: str, wrappers: Iterable[str]) -> str:
    """Hide a password that was taken for a port, in the text of a cause. Only the errors around it show what it is."""
    if _BAD_NUMBER.search(cause) and any(map(_BAD_PORT.search, wrappers)):
        return _BAD_NUMBER.sub(_masked, cause)
    return cause


def _hide_in_blocks(pattern: re.Pattern[str], may_match: Callable[[str], bool], text: str) -> str:
    return "".join(pattern.sub(_masked, block) if may_match(block) else block for block in _BLOCK.findall(text))


def _may_have_credentials(text: str) -> bool:
    return "@" in text or "/bot" in text


def _may_have_parameter(text: str) -> bool:
    return "%3D" in text or "%3d" in text or _PARAMETER_HINT.search(text) is not None


def _masked(found: re.Match[str]) -> str:
    """Each alternative of a pattern has one group, with the text before the secret."""
    return f"{found[1] or found[2]}{MASK}"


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
