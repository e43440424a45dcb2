"""Defends a node without tokens against DNS rebinding, by the `Host` header of its requests.

The owner of a public name can let it resolve to 127.0.0.1. A browser then takes the node for the origin of that owner's
page, so the check of origins passes. Only `Host` still shows the name.
"""

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from raftq.api.http.problems import Problem

if TYPE_CHECKING:  # the `Recorder` imports this module, also where only the client is installed
    from raftq.api.request.shared_state import SharedState

#: The domains in which nobody can register a name.
_RESERVED_DOMAINS: Final = (".localhost", ".local", ".localdomain", ".internal", ".test", ".home.arpa")
_PORT: Final = re.compile(r":[0-9]*\Z")


@lru_cache(256)
def public_name(host: str) -> str | None:
    """Return the name in a `Host` header, in lower case. None for an address, and for a name that nobody can own."""
    name = _PORT.sub("", host).removesuffix(".").lower()
    _, dot, domain = name.rpartition(".")
    is_address = name.startswith("[") or domain.isdecimal()
    return None if is_address or not dot or name.endswith(_RESERVED_DOMAINS) else name


def refuse_foreign(shared: SharedState, name: str | None) -> None:
    """Raises Problem 403 if a node without tokens must not serve this public name.

    A node that other machines can reach may have any name, so it serves all.
    """
    if name is not None and shared.listens_on_loopback and name not in _names_in(shared.node.api_url):
        raise Problem(
            "forbidden",
            f"This node requires no tokens, so it does not serve the public host name {name[:200]}. "
            "Use localhost or an address, add a URL with that name to api_url, or require tokens.",
        )


@lru_cache(16)
def _names_in(urls: str) -> frozenset[str | None]:
    return frozenset(public_name(url.partition("://")[2].partition("/")[0]) for url in urls.split(","))
