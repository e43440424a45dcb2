"""The dashboard page and its files, and the API routes that it uses: permissions, consumers and nodes."""

import asyncio
import re
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftq.api.dashboard import dashboard_page
from raftq.api.http import token_format
from raftq.api.monitoring.peer_handlers import NodeInfo
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded, made

HTML = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
FOLDER = Path(dashboard_page.__file__).parent / "page"


async def test_a_browser_gets_the_page_and_other_clients_a_text(client: Client) -> None:
    page = await client("GET", "/", headers=HTML)
    assert (page.status, page.headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert b"<script type=" in page.data
    assert b"curl" in (await client("GET", "/")).data


async def test_the_page_runs_no_inline_script_and_may_ask_the_nodes_only(client: Client) -> None:
    client.replica.members.append(PeerStatus("n2", "http://y:1", "y:1", "follower", True, True, 0, 0, "0"))
    page = await client("GET", "/", headers=HTML)
    policy = page.headers["Content-Security-Policy"]
    assert "script-src 'self'; style-src 'self';" in policy
    assert re.search(r"connect-src 'self' [^;]*http://y:1;", policy)
    text = page.data.decode()
    assert re.search(r"<script(?![^>]*\bsrc=)|<style|\sstyle=|\son\w+=", text) is None


async def test_every_file_that_the_page_names_is_served_without_a_token(serve: Serve) -> None:
    client = await guarded(serve)
    named = set(re.findall(r'"dashboard/([^"]+)"', (FOLDER / "index.html").read_text())) | {"token_handover.js"}
    for module in FOLDER.glob("*.js"):
        named |= set(re.findall(r'from "\./([^"]+)"', module.read_text()))
    assert named | {"index.html"} == {path.name for path in FOLDER.iterdir()}
    for name in named:
        assert (await client("GET", f"/dashboard/{name}")).status == 200, name
    assert (await client("GET", "/dashboard/..%2Fapp.py")).status == 404


async def test_only_pages_of_the_cluster_sign_a_user_in(serve: Serve) -> None:
    client = await guarded(serve)
    client.replica.members.append(PeerStatus("n2", "http://y:1", "y:1", "follower", True, True, 0, 0, "0"))
    token = token_format.text(made(client, "read:*"))

    async def arrive(text: str, origin: dict[str, str]) -> tuple[int, bool]:
        headers = {"Content-Type": "application/x-www-form-urlencoded", **origin}
        reply = await client("POST", "/dashboard/arrival", data=f"token={text}", headers=headers)
        assert reply.headers["Cache-Control"] == "no-store"
        return reply.status, token.encode() in reply.data

    assert await arrive(token, {"Origin": "http://y:1"}) == (200, True)
    client.node.follow("http://y:1")  # also without a leader: the token is not forwarded
    assert await arrive(token, {"Origin": "http://y:1"}) == (200, True)
    for origin in ({"Origin": "http://evil"}, {"Origin": "null"}, {}):
        assert await arrive(token, origin) == (303, False)
    assert await arrive('"><script>', {"Origin": "http://y:1"}) == (303, False)


def test_no_script_writes_markup() -> None:
    """User-supplied text must never be interpreted as HTML."""
    for module in FOLDER.glob("*.js"):
        code = module.read_text()
        assert (
            re.search(r"insertAdjacentHTML|document\.write|\.innerHTML\s*\+?=[^=]|\.outerHTML\s*=[^=]|eval\(", code)
            is None
        ), module


async def test_a_token_can_ask_what_it_may_do(serve: Serve) -> None:
    client = await guarded(serve)
    rights = (await client("GET", "/v1/token", headers=bearer(client, "read:mail.*"))).json["token"]
    assert (rights["namespace"], rights["grants"]) == ("default", [{"scope": "read", "names": "mail.*"}])
    assert (await client("GET", "/v1/token")).status == 401


async def test_without_tokens_everyone_may_do_everything(client: Client) -> None:
    assert (await client("GET", "/v1/token")).json == {"token": None}


async def test_a_browser_gives_its_token_to_a_websocket_as_a_subprotocol(serve: Serve) -> None:
    client = await guarded(serve)
    token = made(client, "read:*")
    protocols = ("raftq.v1.json", f"raftq.token.{token_format.text(token)}")
    async with client.session.ws_connect(f"{client.node.url}/v1/events?queues=true", protocols=protocols) as socket:
        assert socket.protocol == "raftq.v1.json"
        assert (await socket.receive_json())[0]["event"] == "cluster"
    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
        await client.session.ws_connect(f"{client.node.url}/v1/events", protocols=("raftq.v1.json", "raftq.token.rq_x"))


async def test_the_leader_knows_who_consumes_a_queue(client: Client) -> None:
    await client.enqueue("a", "b")
    for _ in range(2):
        await client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": "host:7"})
    await client.lease()
    found = (await client("GET", "/v1/queues/jobs/consumers")).json["consumers"]
    assert [(one["worker"], one["leased"], one["waiting"]) for one in found] == [
        ("127.0.0.1", 0, False),
        ("host:7", 2, False),
    ]
    assert (await client("GET", "/v1/queues/none/consumers")).status == 404


async def test_consumers_of_several_nodes_are_the_same_at_each_look(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members.append(PeerStatus("n2", leader.node.url, "y:1", "leader", True, True, 0, 0, "0"))
    await leader.enqueue("a", "b")
    for client in (leader, follower):
        headers = {"Raftq-Worker": "host:7", "Raftq-Forward": "proxy"}
        await client("POST", "/v1/queues/jobs/lease", {}, headers=headers)
    for _ in range(3):
        [found] = (await follower("GET", "/v1/queues/jobs/consumers")).json["consumers"]
        assert (found["worker"], found["leased"]) == ("host:7", 2)


async def test_the_name_of_a_worker_may_be_in_another_encoding(client: Client) -> None:
    await client.enqueue("a")
    reader, writer = await asyncio.open_connection("127.0.0.1", client.node.port)
    writer.write("POST /v1/queues/jobs/lease HTTP/1.1\r\nHost: x\r\nRaftq-Worker: J\xfcrgen\r\n\r\n".encode("latin-1"))
    assert (await reader.readline()).startswith(b"HTTP/1.1 200")
    writer.close()
    reply = await client("GET", "/v1/queues/jobs/consumers")
    assert [one["worker"] for one in reply.json["consumers"]] == ["J?rgen"]


async def test_a_node_tells_its_disk_space_through_any_node(serve: Serve) -> None:
    first, second = await serve(), await serve()
    second.replica.node_id = "n2"
    first.node.follow(second.node.url, second.node)
    first.replica.members.append(PeerStatus("n2", second.node.url, "y:1", "follower", True, True, 0, 0, "0"))
    own = (await first("GET", "/v1/cluster/nodes/n1")).json
    assert own.keys() == {*NodeInfo.__struct_fields__}
    other = (await first("GET", "/v1/cluster/nodes/n2")).json
    assert (other["id"], other.keys()) == ("n2", own.keys())
    assert (await first("GET", "/v1/cluster/nodes/n3")).status == 404
    first.replica.above = None
    reply = await first("GET", "/v1/cluster/nodes/n2")
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (503, "unreachable-node")


async def test_a_topic_tells_which_queues_would_get_a_message(client: Client) -> None:
    await client("PUT", "/v1/topics/paint")
    for queue, accepts in (("reds", {"color": ["red"]}), ("all", {}), ("big", {"size": [{"numeric": [">", 5]}]})):
        await client("PUT", f"/v1/topics/paint/subscriptions/{queue}", {"filter": accepts})

    async def ask(attributes: str) -> Any:
        reply = await client("GET", "/v1/topics/paint/subscriptions", params={"attributes": attributes})
        return reply.json.get("field") or [one["queue"] for one in reply.json["subscriptions"]]

    assert await ask('{"color": "red"}') == ["all", "reds"]
    assert await ask('{"size": 6}') == ["all", "big"]
    assert await ask("red") == "query.attributes"


async def test_a_queue_without_a_redrive_can_be_asked_for_one(client: Client) -> None:
    await client.enqueue("a")
    await client("PUT", "/v1/queues/parted", {"partitions": 2})
    assert (await client("GET", "/v1/queues/jobs/redrive")).status == 404
    assert (await client("GET", "/v1/queues/jobs/redrive?if_any=true")).status == 204
    assert (await client("GET", "/v1/queues/parted/redrive?if_any=true")).status == 204
    await client("POST", "/v1/queues/jobs/redrive", {})
    assert (await client("GET", "/v1/queues/jobs/redrive?if_any=true")).json["state"]
