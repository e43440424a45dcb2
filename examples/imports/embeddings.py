"""Stands in for an embedding API. It is slow, and responds with 429 when a customer has used up their quota."""

import asyncio
import hashlib
import time

LATENCY_SECONDS = 0.2
#: Each customer may embed this many texts in each period.
QUOTA = 500
PERIOD_SECONDS = 10.0

#: Customer -> the end of the current period, and the number of texts in it.
_usage: dict[str, tuple[float, int]] = {}


class TooManyRequests(Exception):
    """The HTTP status 429, with its `Retry-After` header."""

    def __init__(self, retry_after: float) -> None:
        super().__init__(f"429: retry after {retry_after:.1f} s")
        self.retry_after = retry_after


async def create(customer: str, texts: list[str]) -> list[list[float]]:
    """Return a vector for each text."""
    now = time.monotonic()
    ends_at, used = _usage.get(customer, (now, 0))
    if ends_at <= now:
        ends_at = now + PERIOD_SECONDS
        used = 0
    if used + len(texts) > QUOTA:
        raise TooManyRequests(ends_at - now)
    _usage[customer] = ends_at, used + len(texts)
    await asyncio.sleep(LATENCY_SECONDS)
    return [[round(byte / 255, 3) for byte in hashlib.sha256(text.encode()).digest()[:8]] for text in texts]
