"""The command `raftq cluster verify`, and the lines of `raftq cluster` about the last verification."""

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import click

from raftq.cli.common.connection import call_cluster, connection_options, print_if_json
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_seconds, print_table
from raftq.client.models import Cluster, Verification
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_POLL_SECONDS: Final = 0.25
#: Give up after this many responses in a row that show neither the result nor a running verification.
_IDLE_POLLS_MAX: Final = 40

_OUTCOMES: Final = {
    "equal": "intact, and equal to the majority",
    "differs": "differs from the majority",
    "damaged": "damaged",
    "undecided": "differs from another node, and no independent majority says which is right",
    "incomparable": "differs from nodes of another release, which decides nothing",
    "unfinished": "did not finish, or too few other nodes did",
}


@click.command()
@connection_options
def verify() -> None:
    """Verify the checksums of all nodes, and compare their data.

    The nodes keep serving clients during the verification. A node whose data is damaged, or differs from the data of a
    majority, leaves the cluster and is repaired. The exit code is 0 if the verification passed, 38 if it failed, and 39
    if not all nodes finished.
    """
    verification = call_cluster(_run)
    if not print_if_json(verification):
        rows = [(node, _OUTCOMES.get(outcome, outcome)) for node, outcome in verification.nodes.items()]
        print_table([("node", f"data at log index {verification.index:,}"), *rows], head=True)
        if verification.result == "passed":
            echo("the verification passed")
    if verification.result == "failed":
        raise Fatal(Exit.VERIFY_FAILED, f"the verification failed{_details(verification)}: see {suggest('why')}")
    if verification.result != "passed":
        advice = "repeat it when all nodes run the same release and have caught up"
        raise Fatal(Exit.VERIFY_UNFINISHED, f"the verification did not finish{_details(verification)}: {advice}")


async def _run(client: AsyncClient) -> Verification:
    """Start a verification, and wait for its result. Any node has it, so the leader may be the one that fails."""
    index = await client.start_verification()
    idle_polls = 0
    while idle_polls < _IDLE_POLLS_MAX:
        cluster = await client.cluster()
        if cluster.verification is not None and cluster.verification.index >= index:
            return cluster.verification
        idle_polls = 0 if cluster.verifying else idle_polls + 1
        await asyncio.sleep(_POLL_SECONDS)
    raise Fatal(Exit.VERIFY_UNFINISHED, "the verification did not finish, because nodes restarted: repeat it")


def _details(verification: Verification) -> str:
    others = [f"{node}: {outcome}" for node, outcome in verification.nodes.items() if outcome != "equal"]
    return f" ({', '.join(others)})" if others else ""


def status_lines(cluster: Cluster) -> Iterator[str]:
    """Yield the lines that describe the last verification, and the damaged nodes."""
    last = cluster.verification
    running = "; one is running" * cluster.verifying
    if last is None:
        yield f"last verification of the data: none yet{running}"
    else:
        result = "did not finish" if last.result == "unfinished" else last.result
        age = format_seconds(last.age_seconds)
        yield f"last verification of the data: {result}{_details(last)}, {age} ago{running}"
    for node in cluster.damaged:
        yield f"{node} has left the cluster, because its data is damaged: see {suggest('why')}"
