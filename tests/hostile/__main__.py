"""`make chaos NAME=hostile`: the hostile pass with more crafted frames, and a summary of the responses."""

import argparse
import tempfile
import time
from collections import Counter
from pathlib import Path

from raftq.bench import report
from raftq.common import defects
from tests.hostile import decoding, peers
from tests.hostile.campaign import FAMILIES, GUARDED, Tally, attacked, run
from tests.hostile.target import DESCRIPTORS_MAX, MEMORY_MIB_MAX


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.hostile", description=__doc__)
    parser.add_argument("--examples", type=int, default=200, help="crafted frames of each kind")
    given = parser.parse_args()
    peers.EXAMPLES, decoding.EACH_OF_MSGPACK = given.examples, 1
    began = time.monotonic()
    tally = Tally()
    more: dict[str, float] = {}
    for secure, families in ((False, FAMILIES), (True, GUARDED)):
        with tempfile.TemporaryDirectory() as folder, attacked(Path(folder), secure=secure) as target:
            for family in families:
                run(target, family, tally)
            held = target.check_at_the_end()
            more |= {f"{node}, secure" if secure else node: mib for node, mib in held.items()}
    text = summary(tally, more, time.monotonic() - began)
    rows = [
        (row, f"{tally.attacks[row]:,}", f"{answers.total():,}", _came(answers))
        for row, answers in tally.answers.items()
    ]
    print(f"{text}\n\n{report.format_table(('attack', 'tries', 'answers', 'by status'), rows)}")


def summary(tally: Tally, more_mib: dict[str, float], seconds: float) -> str:
    attacks, requests = tally.attacks.total(), sum(answers.total() for answers in tally.answers.values())
    held = ", ".join(f"{node} {mib:+.0f}" for node, mib in more_mib.items())
    return (
        f"{attacks:,} attacks, {requests:,} responses, {seconds:.0f} s. "
        "After each attack all nodes ran under the same leader, a message could be "
        "enqueued, leased and acked, and no log reported a failure. At the end no smuggled request was applied and "
        f"all nodes had the same digest. Memory changed by {held} MiB, at most {MEMORY_MIB_MAX}; open descriptors grew "
        f"by at most {DESCRIPTORS_MAX}."
    )


def _came(answers: Counter[str]) -> str:
    return ", ".join(f"{answer} ({count:,})" for answer, count in answers.most_common())


if __name__ == "__main__":
    with defects.forbid():
        main()
