"""The list of producers, which shows which programs enqueue the most messages."""

from raftq.api.trackers.producer_records import Producer, ProducerTracker
from tests.api.conftest import Serve
from tests.api.token_helpers import bearer, guarded

PATH = "/v1/producers"


async def test_the_programs_of_the_last_hour_are_counted_on_all_nodes(serve: Serve) -> None:
    leader, other = await serve(), await serve()
    for client, count in ((leader, 3), (other, 2)):
        for queue in ("jobs", "mail"):
            messages = {"messages": [{"body": 1}] * count}
            headers = {"Raftq-Worker": "importer"}
            await client("POST", f"/v1/queues/{queue}/messages", messages, headers=headers)
    await leader("POST", "/q/jobs", "one", headers={"Raftq-Worker": "shell"})
    [peer] = other.replica.status().peers

    async def ask(node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        return await other.node.api.on_peer_request(name, data)

    peer.id = "n2"
    leader.replica.members = [peer]
    leader.replica.call_peer = ask  # type: ignore[method-assign]
    found = (await leader("GET", f"{PATH}?queue=jobs")).json["producers"]
    assert [(one["worker"], one["messages"]) for one in found] == [("importer", 5), ("shell", 1)]
    assert {one["queue"] for one in (await leader("GET", PATH)).json["producers"]} == {"jobs", "mail"}


async def test_a_token_sees_the_producers_of_its_queues(serve: Serve) -> None:
    client = await guarded(serve)
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=bearer(client, "produce:jobs"))
    [found] = (await client("GET", PATH, headers=bearer(client, "consume:jobs"))).json["producers"]
    assert found["token"]
    assert (await client("GET", PATH, headers=bearer(client, "consume:mail"))).json["producers"] == []


def test_messages_count_for_an_hour() -> None:
    producers, one = ProducerTracker(), Producer("default/jobs", "importer", None)
    for minute in range(90):
        producers.record(one, 2, minute * 60_000)
    assert list(producers.last_hour("default", 89 * 60_000)) == [(one, 120)]
    assert list(producers.last_hour("default", 139 * 60_000)) == [(one, 20)]
    assert list(producers.last_hour("other", 89 * 60_000)) == []
