"""Caches the response to `GET /v1/cluster` for probes, which each waiting client sends once a second."""

from time import monotonic
from typing import Final

#: Short, because a stale response delays a client's failover by as much.
KEEP_SECONDS: Final = 0.05


class ProbeCache:
    def __init__(self) -> None:
        self._bodies: dict[tuple[str | None, str], bytes] = {}
        self._expires_at = 0.0

    def bodies(self) -> dict[tuple[str | None, str], bytes]:
        """Return the fresh bodies by `Host` header and content type. The caller adds those that are missing."""
        if (now := monotonic()) >= self._expires_at:
            self._bodies = {}
            self._expires_at = now + KEEP_SECONDS
        return self._bodies

    def clear(self) -> None:
        self._bodies = {}
