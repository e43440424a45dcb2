"""The client's methods for access tokens."""

from collections.abc import Sequence
from urllib.parse import quote

from raftq.client.models import Grant, MadeToken, Token
from raftq.client.operations.base import BaseOperations
from raftq.client.validation import check_list


class TokenOperations(BaseOperations):
    async def create_token(
        self, name: str, grants: Sequence[Grant], *, namespace: str = "default", expires_seconds: float | None = None
    ) -> MadeToken:
        """Create a token that allows what any of the grants allows. Only this response contains the token's secret,
        so save it.

        Args:
            name: A name for the token, which the audit log shows.
            grants: The permissions of the token.
            namespace: Namespace of the grants; `*`: all namespaces.
            expires_seconds: Lifetime of the token. By default, the token is valid until it is revoked.

        Raises:
            OutcomeUnknown: The response was lost. Revoke the token if `tokens` lists it, and create another one.

        Example::

            created = await client.create_token("shop", [Grant(scope="produce", names="orders.*")])
            print(created.token)
        """
        check_list("grants", grants, '[Grant(scope="produce", names="orders.*")]')
        body = {"name": name, "grants": grants, "namespace": namespace, "expires_seconds": expires_seconds}
        return await self._post("/v1/tokens", body, MadeToken)

    async def tokens(self) -> list[Token]:
        """Return all tokens, including expired ones, sorted by id."""
        return await self._list("/v1/tokens", "tokens", Token, "linearizable")

    async def token(self, token_id: str) -> Token:
        """Return the metadata of the token with this `token_id`, without its secret.

        Raises:
            NotFound: The token does not exist.
        """
        return await self._get(f"/v1/tokens/{quote(token_id, safe='')}", Token)

    async def revoke_token(self, token_id: str) -> None:
        """Revoke the token with this `token_id`. Nodes refuse it from then on, and close its streams.

        Raises:
            NotFound: The token does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(f"/v1/tokens/{quote(token_id, safe='')}")
