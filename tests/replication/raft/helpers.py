from raftq.replication.raft.cluster_clock import ClusterClock


class Hands:
    """A monotonic and a wall clock, in seconds, that only the test moves."""

    def __init__(self) -> None:
        self.monotonic, self.wall = 50.0, 1_000_000.0

    def pass_(self, seconds: float) -> None:
        self.monotonic += seconds
        self.wall += seconds

    def clock(self) -> ClusterClock:
        return ClusterClock(lambda: self.monotonic, lambda: self.wall)


def wall_ms(hands: Hands, ahead_ms: float = 0) -> int:
    return int(hands.wall * 1000 + ahead_ms)
