"""Chains run while a cluster of the last release without recorded steps is upgraded node by node."""

# ruff: noqa: F811 - imported fixtures

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftq import Client, NextMessage, NotFound, Refused
from raftq.node.local.polling import wait_until
from tests.released.upgrade_helpers import NODES, ROOT, Installation, Nodes, nodes, old  # noqa: F401 - fixtures

pytestmark = pytest.mark.extended


def start_chain(client: Client, queue: str, **options: object) -> str:
    client.define_queue(queue, {"result_seconds": 3600, "lease_seconds": 3600, "dead_letter_queue": f"{queue}.dead"})
    return client.queue(queue).enqueue(1, then=NextMessage(queue=queue, takes_result=True, **options)).id


def run_step(client: Client, queue: str) -> None:
    [job] = client.lease(queue, wait_seconds=20)
    client.ack(queue, [job.receipt], results=[job.body + 1])


def answer(client: Client, queue: str, first: str) -> object:
    """Return the chain's result, or else its state."""
    try:
        step = client.job(queue, first, chain=True)
    except NotFound:
        return "unknown"
    except Refused as error:
        return error.fields["reason"]
    return step.result or step.state


def load(urls: list[str], ended: threading.Event) -> set[object]:
    """Run chains until `ended` is set, and return the answers about the finished ones."""
    answers = set()
    with Client(urls) as client:
        while not ended.wait(0.02):
            first = start_chain(client, "load")
            run_step(client, "load")
            assert answer(client, "load", first) in ("version", "unknown", "ready")
            run_step(client, "load")
            answers.add(answer(client, "load", first))
    return answers


def batch_with_dead_step(client: Client, name: str):
    with client.batch(name) as batch:
        start_chain(client, name, batch=name)
    client.reject(name, [client.lease(name)[0].receipt])
    return batch


@pytest.mark.parametrize("old", ["0.14.0"], indirect=True)
def test_no_chain_reads_as_done_too_early_during_an_upgrade(old: Installation, nodes: Nodes, tmp_path) -> None:
    new = Installation(ROOT, tmp_path / "new")
    urls = list(nodes.urls.values())
    is_upgraded = threading.Event()
    with Client(urls) as client, ThreadPoolExecutor() as threads:
        waiting = start_chain(client, "waiting")
        begun = start_chain(client, "begun")
        run_step(client, "begun")
        batches = [batch_with_dead_step(client, "before")]
        assert answer(client, "waiting", waiting) == "version"

        answers = threads.submit(load, urls, is_upgraded)
        try:
            for node in NODES:
                nodes.stop(node)
                nodes.start(node, new)
                nodes.wait_until_ready()

            def follows_chains() -> bool:
                first = start_chain(client, "probe")
                run_step(client, "probe")
                run_step(client, "probe")
                return answer(client, "probe", first) == 3

            wait_until(follows_chains, 120, "the new machine version")
        finally:
            is_upgraded.set()
        assert answers.result() <= {"version", "unknown", 3}

        run_step(client, "waiting")
        run_step(client, "waiting")
        assert (answer(client, "waiting", waiting), answer(client, "begun", begun)) == (3, "unknown")

        batches.append(batch_with_dead_step(client, "after"))
        assert [batch.wait(0).dead_letters for batch in batches] == [0, 1]
        for batch in batches:
            client.redrive(f"{batch.name}.dead")
            run_step(client, batch.name)
            run_step(client, batch.name)
            state = batch.wait(60)
            assert (state.state, state.acked, state.dead_letters) == ("done", 1, 0)

    new.run("raftq cluster verify", ",".join(urls))
    assert nodes.alarms() == []
