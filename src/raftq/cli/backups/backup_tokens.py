"""Reports which tokens a full restore revokes, and which it brings back."""

from collections.abc import Set as AbstractSet

from raftq.api.request import grants
from raftq.cli.backups.table_scan import TableScan
from raftq.queues.features.tokens import TOKENS, TokenRecord, decode_token


def _manages_tokens(token: TokenRecord) -> bool:
    return token.namespace == grants.ALL and grants.covers_all(token, "admin")


class BackupTokens:
    def __init__(self, scan: TableScan) -> None:
        #: Sorted by id.
        self._tokens: list[TokenRecord] = []
        scan.add_table(TOKENS, self._on_record)

    def _on_record(self, token_id: bytes, value: bytes) -> None:
        if token_id:  # the empty id has the summary of all tokens
            self._tokens.append(decode_token(value))

    def lines(self, revoked: AbstractSet[str], now_ms: int) -> list[str]:
        """Call this after the scan."""
        names = {token.id: token.name for token in self._tokens}
        lines = [f"The token {each} ({names[each]}) is revoked." for each in sorted(revoked & names.keys())]
        lines += [
            f"The backup has no token {each}: that token is newer, was revoked earlier, or its id is mistyped."
            for each in sorted(revoked - names.keys())
        ]

        unexpired = [token for token in self._tokens if token.expires_ms is None or token.expires_ms > now_ms]
        if valid := [token for token in unexpired if token.id not in revoked]:
            lines.append("These tokens of the backup stay valid:")
            lines += [f"  {token.id}  {token.name}" for token in valid]
            lines.append(
                "If one was revoked after the backup, restore into empty folders again, with --revoke ID. "
                "If the cluster has started, revoke that token at once."
            )

        admins = {token.id for token in unexpired if _manages_tokens(token)}
        if admins and admins <= revoked:
            lines.append(
                "Warning: no admin token stays valid, so nobody can create a token. When the cluster runs, follow "
                '"Recover a lost admin token" in the manual, which needs root access to one node.'
            )
        return lines
