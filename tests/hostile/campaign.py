"""Runs all attacks against clusters of three processes, and checks the cluster after each attack."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

from tests.cluster.conftest import LASTING_LEADER
from tests.hostile import connections, decoding, framing, paths, peers, proxies, unauthenticated, unproved, websockets
from tests.hostile.attack import Attack
from tests.hostile.target import Target
from tests.support.clusters import cluster_on_free_ports

#: Run against a cluster with certificates, a secret and tokens.
GUARDED: tuple[ModuleType, ...] = (unauthenticated, unproved)
#: Run against a cluster without these. Attacks on the peer ports come last, because their connections end late.
FAMILIES: tuple[ModuleType, ...] = (framing, paths, decoding, websockets, connections, proxies, peers)

#: An attack fails when the cluster loses its leader each of these times.
TRIES = 3

#: Signs that a node had no leader: a problem type, a status, and the code that closes a WebSocket.
WITHOUT_LEADER = ("no-leader", "'503'", "'1012'")


@contextmanager
def attacked(folder: Path, *, secure: bool) -> Iterator[Target]:
    """Start a cluster, and stop it at the end of the block."""
    cluster = cluster_on_free_ports(folder, secure=secure, flags=LASTING_LEADER)
    try:
        cluster.start_all()
        target = Target(cluster)
        yield target
        target.close()
    finally:
        cluster.close(seconds=5)


class Tally:
    """Counts attacks and answers by row of the table."""

    def __init__(self) -> None:
        self.attacks: Counter[str] = Counter()
        self.answers: dict[str, Counter[str]] = {}

    def take(self, attack: Attack, answers: list[str]) -> None:
        self.attacks[attack.row] += 1
        self.answers.setdefault(attack.row, Counter()).update(answers)


def run(target: Target, family: ModuleType, tally: Tally) -> None:
    """Run every attack of a family. Raises AssertionError with the name of the attack that did harm."""
    for attack in family.attacks():
        answers = _answers(target, attack)
        tally.take(attack, answers)


def _answers(target: Target, attack: Attack) -> list[str]:
    """Run the attack, and check the cluster. On a busy machine the cluster may lose its leader for a moment. Then the
    answers say nothing about the attack, and it is repeated."""
    for tries_left in reversed(range(TRIES)):
        try:
            answers = attack.run(target)
            target.check()
            unexpected = sorted(set(answers) - attack.may)
            assert not unexpected, f"was answered {unexpected}"
        except Exception as error:
            lost_leader = target.has_new_leader() or any(sign in str(error) for sign in WITHOUT_LEADER)
            if not tries_left or not lost_leader:
                raise AssertionError(f"{attack.row}: {attack.name}: {error}") from error
        else:
            return answers
    raise AssertionError("unreachable")
