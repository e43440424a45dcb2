"""Remembers which of the tokens that expire soon were used on this node, for `raftq why`."""

from typing import Final

from raftq.queues.features.tokens import TokenRecord

_DAY_MS: Final = 86_400_000
#: A token with a shorter lifetime is meant to be replaced all the time.
LIFETIME_MS_MIN: Final = 7 * _DAY_MS
WARNING_MS_MAX: Final = 30 * _DAY_MS
#: How long a token counts as in use. That covers the token of a nightly job.
IN_USE_MS: Final = 27 * 3_600_000
_TOKENS_MAX: Final = 100


class ExpiringTokens:
    def __init__(self) -> None:
        #: Token id -> the wall time of its latest use. The least recently used comes first.
        self._used_ms: dict[str, int] = {}

    def record_use(self, token: TokenRecord, now_ms: int) -> None:
        """Call this for a token with an expiry time, after its secret was verified."""
        assert token.expires_ms is not None, token.id
        lifetime_ms = token.expires_ms - token.created_ms
        if lifetime_ms >= LIFETIME_MS_MIN and token.expires_ms - now_ms < min(WARNING_MS_MAX, lifetime_ms // 5):
            if self._used_ms.pop(token.id, None) is None and len(self._used_ms) == _TOKENS_MAX:
                del self._used_ms[next(iter(self._used_ms))]
            self._used_ms[token.id] = now_ms

    def in_use(self, now_ms: int) -> list[str]:
        return [token_id for token_id, used_ms in self._used_ms.items() if now_ms - used_ms < IN_USE_MS]
