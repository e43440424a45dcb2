"""Creates tokens in the state machine of a test node, and headers for them."""

from raftq.api.http import token_format
from raftq.queues import commands
from raftq.queues.commands import Grant
from tests.api.conftest import Client, Serve

ALL = ("produce:*", "consume:*", "admin:*")


def made(client: Client, *grants: str, namespace: str = "default", expires_ms: int | None = None) -> token_format.Token:
    """Create a token with grants such as `produce:orders.*`."""
    made = token_format.new()
    given = [Grant(*grant.split(":")) for grant in grants]  # type: ignore[arg-type]
    digest = token_format.digest(made.secret)
    client.replica.apply(commands.CreateToken(made.id, digest, "tests", namespace, given, expires_ms))
    return made


def header(made: token_format.Token) -> dict[str, str]:
    return {"Authorization": f"Bearer {token_format.text(made)}"}


def bearer(client: Client, *grants: str, namespace: str = "default", expires_ms: int | None = None) -> dict[str, str]:
    """Return the headers of a request with a new token."""
    return header(made(client, *grants, namespace=namespace, expires_ms=expires_ms))


async def guarded(serve: Serve) -> Client:
    """Start a node that requires tokens."""
    client = await serve()
    client.node.tokens_required = True
    return client
