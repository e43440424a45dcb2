from tests.replication.raft_harness import Network


class Faults:
    """Random faults on a network, and what its clients were told."""

    def __init__(self, network: Network) -> None:
        self.network, self.dice = network, network.random
        self.acknowledged: list[tuple[int, bytes]] = []
        #: Nodes whose commits take long: what they have to promise waits.
        self.slow: set[str] = set()
        #: (leader, its term, its commit index, round, the highest index acknowledged to anyone before).
        self.reads: list[tuple[str, int, int, int, int]] = []
        self.reads_answered = 0

    def step(self, number: int) -> None:
        self._disturb()
        if self.network.wire and self.dice.random() < 0.9:
            self._deliver()
        else:
            self.network.tick(self.dice.choice([0.005, 0.02, 0.1]))
        for name in self.network.names:
            if self.network[name].up and name not in self.network.paused:
                self._use(name, number)
        self._end_reads()

    def heal(self) -> None:
        network = self.network
        self.slow.clear()
        network.paused.clear()
        for name in network.names:
            if not network[name].up:
                network.restart(name)
        network.heal()

    def _chance(self, probability: float) -> bool:
        return self.dice.random() < probability

    def _deliver(self) -> None:
        network = self.network
        place = self.dice.randrange(min(len(network.wire), 4 if self._chance(0.2) else 1))
        source, target, message = network.wire[place]
        if target in network.paused:
            network.wire.append(network.wire.pop(place))
            return
        if self._chance(0.03):
            network.wire.append((source, target, message))
        network.deliver(place, commit=target not in self.slow and self._chance(0.8))

    def _use(self, name: str, number: int) -> None:
        """Use a node as clients and its cycle do: write, read, and cut the log."""
        member, raft = self.network[name], self.network[name].raft
        if raft.own_term_committed and not raft.transferring and self._chance(0.1):
            self.network.propose(name, str(number).encode())
            self.network.cycle(name, commit=name not in self.slow and self._chance(0.7))
        if raft.own_term_committed and self._chance(0.05):
            floor = max((index for index, _ in self.acknowledged), default=0)
            raft.broadcast()
            self.reads.append((name, raft.term, raft.commit_index, raft.round, floor))
        self.acknowledged += [item for item in member.applied[-3:] if item not in self.acknowledged[-50:]]
        if self._chance(0.02):
            self.network.compact(name)

    def _end_reads(self) -> None:
        waiting, self.reads = self.reads, []
        for read in waiting:
            name, term, index, number, floor = read
            raft = self.network[name].raft
            if not self.network[name].up or not raft.is_leader or raft.term != term:
                continue
            if raft.confirmed_round() < number:
                self.reads.append(read)
                continue
            self.reads_answered += 1
            assert index >= floor, f"{name} answers a read at {index} after {floor} was acknowledged"

    def _disturb(self) -> None:
        network, dice = self.network, self.dice
        down = [name for name in network.names if not network[name].up]
        if self._chance(0.004) and len(down) * 2 + 1 < len(network.names):
            network.crash(dice.choice([name for name in network.names if network[name].up]))
        if down and self._chance(0.02):
            network.restart(dice.choice(down))
        if self._chance(0.001):  # a power cut of all
            for name in network.names:
                if network[name].up:
                    network.crash(name)
        if self._chance(0.004):
            network.isolate(dice.choice(network.names))
        if network.cut and self._chance(0.02):
            network.heal()
        if self._chance(0.004):
            network.paused ^= {dice.choice([name for name in network.names if network[name].up] or network.names)}
        if network.paused and self._chance(0.01):
            network.paused.clear()
        if self._chance(0.004):
            self.slow ^= {dice.choice(network.names)}
        if self._chance(0.003):
            leaders = [name for name in network.names if network[name].up and network[name].raft.is_leader]
            if leaders:
                network[leaders[0]].raft.transfer(dice.choice([name for name in network.names if name != leaders[0]]))
