"""What clients and operators get from a node that has halted."""

from msgspec.structs import replace

from raftq.replication.replica import CheckFailed, Halted
from tests.api.conftest import Client
from tests.api.routes.halted_node_helpers import COMMAND, halt


async def test_a_halted_node_refuses_clients_for_the_time_being_and_is_not_ready(client: Client) -> None:
    halt(client.replica)
    client.replica.refuse = Halted(7)
    for reply in (await client("POST", "/v1/queues/jobs/messages", {"body": "x"}), await client("GET", "/readyz")):
        assert (reply.status, reply.headers["Retry-After"], reply.json["applied"]) == (503, "1", "no")
        assert reply.json["type"].endswith("/halted")
    assert (await client("GET", "/healthz")).status == 200


async def test_a_check_that_raises_is_a_defect_that_applied_nothing(client: Client) -> None:
    client.replica.refuse = CheckFailed("KeyError at queues/leases.py:1 in lease")
    reply = await client("POST", "/v1/queues/jobs/messages", {"body": "x"})
    assert (reply.status, reply.json["applied"]) == (500, "no")


async def test_the_cause_and_the_metric_name_the_entry_and_the_next_command(client: Client) -> None:
    halt(client.replica)
    reply = await client("GET", "/v1/causes")
    [cause] = reply.json["causes"]
    assert (cause["type"], cause["level"], cause["headline"]) == ("halted", "stuck", "The cluster has halted")
    assert cause["text"].startswith("Log entry 7 raised KeyError at queues/leases.py:1")
    assert f"`{COMMAND}`" in cause["help"]
    assert "acknowledged enqueues are lost" in cause["help"]
    assert "private" not in str(cause), "every token may read this cause"
    sample = f'raftq_halted{{command="{COMMAND}",entry="7",error="KeyError",missing="n3"}} 1.0'
    assert sample.encode() in (await client("GET", "/metrics")).data


async def test_the_metric_names_the_entry_of_this_node_if_the_cluster_has_halted_at_another(client: Client) -> None:
    halt(client.replica)
    status = client.replica.status()
    status.halts = [replace(status.halts[0], index=3, error="IndexError")]
    assert (
        b'raftq_halted{command="",entry="3",error="IndexError",missing=""} 1.0'
        in (await client("GET", "/metrics")).data
    )
