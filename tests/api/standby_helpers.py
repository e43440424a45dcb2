from typing import Any

from msgspec.structs import replace

from raftq.replication.replica import PeerStatus
from tests.api.diagnosis.helpers import NOW_MS, peer


def standby(lag: float | None = 0.2, silent: float | None = None, node: str = "dr1", **given: Any) -> PeerStatus:
    point = None if lag is None else NOW_MS - round(1000 * lag)
    known = peer(node, silent, standby=True, lag_seconds=lag, recovery_point_ms=point, **given)
    return replace(known, role="standby", voter=False)
