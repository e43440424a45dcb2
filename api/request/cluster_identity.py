"""The header `Rq-Cluster`, with which a client stays with its cluster.

Names do not tell clusters apart, since most deployments keep the default. So the identity lists the data folders of
the members, and two identities mean the same cluster if they share a folder. A recovery or a restore renews them all.

Until a node is a recorded member, as in the first moments of a cluster, it responds with a *provisional* identity:
`none`, and the folders of the nodes that it has met. A client that starts then can thus tell other clusters apart too.
"""

from functools import lru_cache
from typing import Final

from raftq.api.http.problems import Problem

_PROVISIONAL: Final = "none."
#: So much of each uuid is sent. A short header keeps the head of a request within the size that nodes cache.
_UUID_CHARACTERS: Final = 8


@lru_cache(16)
def of_folders(uuids: tuple[str, ...]) -> str:
    return ".".join(sorted(uuid[:_UUID_CHARACTERS] for uuid in uuids))


def provisional(uuids: tuple[str, ...]) -> str:
    return _PROVISIONAL + of_folders(uuids)


def check(expected: str, own: str) -> None:
    """Raises Problem 421 if the request expects another cluster."""
    is_no_member_yet = own.startswith(_PROVISIONAL) and not expected.startswith(_PROVISIONAL)
    if is_no_member_yet or _folders(expected).isdisjoint(_folders(own)):
        detail = "This node is not a member of the cluster that Rq-Cluster names. Check the URL, and each api_url."
        # On a new connection, a load balancer may choose another node.
        raise Problem("other-cluster", detail, close=True)


def _folders(identity: str) -> set[str]:
    return set(identity.removeprefix(_PROVISIONAL).split("."))
