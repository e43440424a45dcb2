"""The program of docs/reference/upgrading.md finds the queues that their dead letters will hold back."""

import pytest

from raftq import Client
from raftq.testing import Server
from tests.docs.blocks import ROOT, of

[PROGRAM] = (block.text for block in of(ROOT / "docs/reference/upgrading.md") if "dead_letters_to" in block.text)
LONG = "l" * 126


@pytest.mark.slow
def test_the_program_lists_each_limited_queue_with_its_own_dead_letters(raftq_server: Server, capsys) -> None:
    limit = {"max_bytes": 1_000}
    failing = {
        "implicit": limit,
        "named": limit | {"dead_letter_queue": "named.dead"},
        "shared": limit | {"dead_letter_queue": "failed"},
        "split": limit | {"partitions": 2},
        "own-limit": {},
        "unlimited": {},
        LONG: limit,
    }
    with Client() as client:
        client.define_queue("healthy", limit)
        client.define_queue("own-limit.dead", limit | {"partitions": 2})
        for queue, settings in failing.items():
            client.define_queue(queue, settings)
            client.queue(queue).enqueue("failed")
            client.reject(queue, [client.lease(queue)[0].receipt])

    exec(PROGRAM, {})  # noqa: S102 - the program is from the manual
    listed = {line.partition(":")[0] for line in capsys.readouterr().out.splitlines()}
    assert listed == {"implicit", "named", "split.0", "split.1", "own-limit", LONG}
