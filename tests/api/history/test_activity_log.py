"""The activity log: which requests are recorded, with which wording, for how long, and by which nodes."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
from structlog.testing import capture_logs

from raftq.api.history import activity_log as kept_activity
from raftq.api.history.activity_log import ACTIONS_MAX, ActivityLog, query_last_pauses
from raftq.api.http.response_schemas import Action
from raftq.api.route_table import ROUTES
from raftq.queues.machine import Machine
from raftq.replication.replica import PeerStatus
from raftq.storage.memory_transaction import MemoryTxn
from tests.api.conftest import Client, Serve
from tests.api.request.auth_helpers import name_of
from tests.api.token_helpers import ALL, guarded, header, made

Done = list[tuple[str, str, str, dict[str, Any]]]


async def done(client: Client, query: str = "") -> Done:
    """Return the entries of the activity log, the oldest first."""
    reply = await client("GET", f"/v1/activity{query}")
    assert reply.status == 200, reply
    return [(one["did"], one["kind"], one["name"], one["changes"]) for one in reversed(reply.json["actions"])]


def paused(name: str, at_ms: int = 1, *, value: bool = True, did: str = "changed") -> Action:
    return Action(at_ms, "deploy-bot", None, did, "queue", "default", name, {"paused": value})


def purged(name: str = "jobs", at_ms: int = 2) -> Action:
    return Action(at_ms, "deploy-bot", None, "purged", "queue", "default", name, {"messages": 1})


def cancelled(at_ms: int, messages: int = 1, by: str = "shop") -> Action:
    return Action(at_ms, by, None, "messages cancelled", "queue", "default", "jobs", {"messages": messages})


def test_each_route_that_changes_something_names_what_it_does() -> None:
    changing = {name_of(route) for route in ROUTES if route.audited and route.method != "GET"}
    assert {name_of(route) for route in ROUTES if route.activity} == changing


async def test_an_action_says_who_did_it_and_when(serve: Serve) -> None:
    client = await guarded(serve)
    mine, operator = made(client, *ALL, namespace="team"), made(client, *ALL, namespace="*")
    await client("PUT", "/v1/queues/jobs", {"lease_seconds": 60}, headers=header(mine))
    reply = await client("GET", "/v1/activity", headers=header(operator))
    assert reply.json == {
        "actions": [
            {
                "at_ms": client.replica.clock_ms,
                "by": "tests",
                "token": mine.id,
                "did": "created",
                "kind": "queue",
                "namespace": "team",
                "name": "jobs",
                "changes": {"lease_seconds": 60.0},
            }
        ],
        "silent_nodes": [],
    }
    assert (await client("GET", "/v1/activity", headers=header(mine))).status == 403, "it shows other namespaces"


async def test_without_tokens_an_action_has_the_address(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs")
    [action] = (await client("GET", "/v1/activity")).json["actions"]
    assert (action["by"], action["token"]) == ("127.0.0.1", None)


async def test_each_change_of_a_queue_has_its_word_and_its_settings(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs")
    await client("PATCH", "/v1/queues/jobs", {"max_messages": 5, "lease_seconds": 30})
    await client("POST", "/v1/queues/jobs/pause")
    await client("PATCH", "/v1/queues/jobs", {"paused": False})
    [first, *_] = await client.enqueue(1, 2, 3)
    client.replica.clock_ms += 1
    await client("DELETE", f"/v1/queues/jobs/messages/{first}")
    client.replica.clock_ms += 1
    await client("POST", "/v1/queues/jobs/purge", {})
    await client("DELETE", "/v1/queues/jobs")
    assert await done(client) == [
        ("created", "queue", "jobs", {}),
        ("changed", "queue", "jobs", {"max_messages": 5}),
        ("paused", "queue", "jobs", {"paused": True}),
        ("resumed", "queue", "jobs", {"paused": False}),
        ("messages deleted", "queue", "jobs", {"messages": 1, "ids": [ANY]}),
        ("purged", "queue", "jobs", {"messages": 2}),
        ("deleted", "queue", "jobs", {"messages": 0}),
    ]


async def test_a_cancel_says_who_and_counts_once(client: Client) -> None:
    [leased, waits] = await client.enqueue(1, 2)
    await client.lease()
    with capture_logs() as logs:
        for message in (waits, leased, leased):
            assert (await client("POST", f"/v1/queues/jobs/messages/{message}/cancel", {})).status == 200
    assert await done(client) == [("messages cancelled", "queue", "jobs", {"messages": 2, "ids": [waits, leased]})]
    assert logs == [], "the audit log is for operators"


async def test_a_row_of_cancels_names_only_its_first_messages(client: Client) -> None:
    ids = await client.enqueue(*range(7))
    for message in ids:
        await client("POST", f"/v1/queues/jobs/messages/{message}/cancel", {})
    assert await done(client) == [("messages cancelled", "queue", "jobs", {"messages": 7, "ids": ids[:5]})]


async def test_topics_schedules_tokens_and_nodes_have_their_words(client: Client) -> None:
    every = {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}}
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/jobs", {"filter": {"a": [1]}})
    await client("PUT", "/v1/topics/news/subscriptions/jobs", {"filter": {"a": [2]}})
    await client("DELETE", "/v1/topics/news/subscriptions/jobs")
    await client("PUT", "/v1/schedules/pulse", every)
    await client("PUT", "/v1/schedules/pulse", every | {"interval_seconds": 6})
    await client("PUT", "/v1/schedules/pulse", every | {"interval_seconds": 6, "paused": True})
    token = (await client("POST", "/v1/tokens", {"name": "t", "grants": [{"scope": "admin", "names": "*"}]})).json
    await client("DELETE", f"/v1/tokens/{token['id']}")
    await client("POST", "/v1/cluster/nodes", {"id": "n4", "peer_address": "10.0.0.4:1"})
    await client("DELETE", "/v1/cluster/nodes/n4")
    assert await done(client) == [
        ("created", "topic", "news", {}),
        ("subscribed", "topic", "news", {"queue": "jobs"}),
        ("subscription changed", "topic", "news", {"queue": "jobs"}),
        ("unsubscribed", "topic", "news", {"queue": "jobs"}),
        ("created", "schedule", "pulse", {}),
        ("changed", "schedule", "pulse", {"interval_seconds": 6.0}),
        ("paused", "schedule", "pulse", {"paused": True}),
        ("created", "token", "t", {"id": token["id"], "namespace": "default", "grants": ["admin:*"]}),
        ("revoked", "token", "t", {"id": token["id"]}),
        ("added", "node", "n4", {"peer_address": "10.0.0.4:1"}),
        ("removed", "node", "n4", {}),
    ]


async def test_what_changes_nothing_is_no_action(client: Client) -> None:
    """Programs define their queues, topics and schedules at each start."""
    schedule = {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}}
    definitions: list[tuple[str, Any]] = [
        ("/v1/queues/jobs", {"lease_seconds": 60, "dead_letter_queue": "dead", "backoff": {"initial_seconds": 2}}),
        ("/v1/queues/jobs?if_missing=true", {"lease_seconds": 70}),
        ("/v1/topics/news", {}),
        ("/v1/topics/news/subscriptions/jobs", {"filter": {"a": [1]}}),
        ("/v1/topics/news/subscriptions/jobs", {}),
        ("/v1/schedules/pulse", schedule),
    ]
    for path, body in definitions:
        assert (await client("PUT", path, body)).status < 300
    known = await done(client)
    assert len(known) == 4
    for path, body in definitions:
        assert (await client("PUT", path, body)).status < 300
    await client("POST", "/v1/queues/jobs/resume")
    await client("POST", "/v1/queues/jobs/purge", {})
    await client("POST", "/v1/queues/jobs/messages/delete", {"ids": ["1-0-1"]})
    await client("DELETE", "/v1/queues/none")
    await client("PATCH", "/v1/queues/jobs", {"lease_seconds": -1})
    await client("GET", "/v1/cluster/digest")
    await client.enqueue(1, queue="made-by-an-enqueue")
    await client.lease()
    assert await done(client) == known


async def test_a_node_that_lags_takes_no_repeated_definition_for_a_change(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members = [PeerStatus("n2", "", "", "leader", True, True, None, None, None)]
    definitions: list[tuple[str, Any]] = [
        ("/v1/queues/jobs", {"lease_seconds": 60}),
        ("/v1/topics/news", {}),
        ("/v1/topics/news/subscriptions/jobs", {"filter": {"a": [1]}}),
        ("/v1/schedules/pulse", {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}}),
        ("/v1/queues/jobs", {"lease_seconds": 60, "paused": True}),
    ]
    for path, body in definitions[:-1]:
        await leader("PUT", path, body)
    known = await done(follower)
    for path, body in definitions:
        follower.replica.machine = Machine(MemoryTxn())  # the follower has not applied anything yet
        assert (await follower("PUT", path, body, headers={"Raftq-Forward": "proxy"})).status == 200
    assert await done(follower) == [*known, ("paused", "queue", "jobs", {"paused": True})]


async def test_the_actions_of_one_queue_include_what_enqueues_into_it(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", headers={"Raftq-Namespace": "team"})
    for name in ("jobs", "other"):
        await client("PUT", f"/v1/queues/{name}")
        await client("PUT", f"/v1/topics/{name}")
        await client("PUT", f"/v1/topics/{name}/subscriptions/{name}")
    assert await done(client, "?queue=jobs") == [
        ("created", "queue", "jobs", {}),
        ("subscribed", "topic", "jobs", {"queue": "jobs"}),
    ]
    assert len(await done(client, "?limit=3")) == 3
    for wrong in ("limit=0", "limit=1001", "queue=a%20b", "queue=.", "kind=queue"):
        assert (await client("GET", f"/v1/activity?{wrong}")).status == 422


async def test_what_happened_between_two_times_includes_new_leaders_and_restarts(client: Client) -> None:
    history, times = client.node.api.shared.history, []
    for name in ("a", "b", "c"):
        times.append(client.replica.clock_ms)
        await client("PUT", f"/v1/queues/{name}", {})
        history.on_leader_change(f"n-{name}")
        client.replica.later(60)
    assert [one[:3] for one in await done(client, f"?since_ms={times[1]}&until_ms={times[2] - 1}&nodes=true")] == [
        ("became leader", "node", "n-b"),
        ("created", "queue", "b"),
    ]
    assert len(await done(client)) == 3
    assert (await client("GET", "/v1/activity?since_ms=yesterday")).status == 422


async def test_a_node_joins_the_actions_of_all_and_names_the_silent_ones(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    await leader("PUT", "/v1/queues/first")
    leader.replica.clock_ms = follower.replica.clock_ms = leader.replica.clock_ms + 1
    await follower("PUT", "/v1/queues/second", headers={"Raftq-Forward": "proxy"})
    leader.replica.clock_ms += 1
    await leader("PUT", "/v1/queues/third")
    members = [PeerStatus(name, "", "", "follower", True, name != "n3", None, None, None) for name in ("n2", "n3")]
    follower.replica.members = members
    reply = (await follower("GET", "/v1/activity")).json
    assert [one["name"] for one in reply["actions"]] == ["third", "second", "first"]
    assert reply["silent_nodes"] == ["n3"]
    leader.replica.members = members  # no peer responds, as if all others ran an older version
    reply = (await leader("GET", "/v1/activity")).json
    assert [one["name"] for one in reply["actions"]] == ["third", "first"]
    assert reply["silent_nodes"] == ["n2", "n3"]


async def test_cancels_of_a_minute_are_one_row_on_whichever_nodes_they_were_made(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.replica.members = [PeerStatus("n2", "", "", "leader", True, True, None, None, None)]
    follower.node.follow(leader.node.url, leader.node)
    minute = 60_000
    for at_ms in (minute, minute + 7, 2 * minute):
        leader.node.api.shared.activity.add(cancelled(at_ms))
    follower.node.api.shared.activity.add(cancelled(minute + 1, by="report"))
    follower.node.api.shared.activity.add(cancelled(minute + 5))
    found = (await follower("GET", "/v1/activity")).json["actions"]
    assert [(one["at_ms"] // minute, one["by"], one["changes"]["messages"]) for one in found] == [
        (2, "shop", 1),
        (1, "report", 1),
        (1, "shop", 3),
    ]


async def test_a_program_that_cancels_thousands_of_jobs_pushes_out_no_action(tmp_path: Path) -> None:
    known = ActivityLog(tmp_path)
    known.add(purged())
    for minute in range(2, ACTIONS_MAX + 12):
        known.add(cancelled(minute * 60_000))
        known.add(cancelled(minute * 60_000 + 9))
    await known.close()
    for activity in (known, ActivityLog(tmp_path)):
        first, *counted = activity.all()
        assert first == purged()
        assert (len(counted), counted[-1]) == (ACTIONS_MAX, cancelled((ACTIONS_MAX + 11) * 60_000, 2))


async def test_the_last_pause_is_found_on_whichever_node_it_was_made(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members = [PeerStatus("n2", "", "", "leader", True, True, None, None, None)]
    ours, theirs = follower.node.api.shared, leader.node.api.shared
    ours.activity.add(paused("a", 1))
    theirs.activity.add(paused("a", 2))
    theirs.activity.add(paused("b", 3))
    found = await query_last_pauses(
        follower.node, ours.activity, ["default/a", "default/b", "default/b.1", "default/c"]
    )
    assert {queue: action.at_ms for queue, action in found.items()} == {"default/a": 2, "default/b": 3}


async def test_the_pause_of_a_queue_counts_for_its_partitions(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    await client("POST", "/v1/queues/jobs/pause")
    found = await query_last_pauses(client.node, client.node.api.shared.activity, ["default/jobs.0", "default/jobs.1"])
    assert [action.name for action in found.values()] == ["jobs", "jobs"]


async def test_a_pause_is_known_until_the_queue_is_resumed_or_deleted(client: Client) -> None:
    known = client.node.api.shared.activity
    await client("PUT", "/v1/queues/created", {"paused": True})
    await client("PUT", "/v1/queues/changed")
    await client("PUT", "/v1/queues/changed", {"paused": True, "lease_seconds": 5})
    for name in ("created", "changed"):
        [pause] = known.pauses([f"default/{name}"]).values()
        assert pause.did == name
    await client("PUT", "/v1/queues/created", {})
    await client("DELETE", "/v1/queues/changed")
    assert not known.pauses(["default/created", "default/changed"])


async def test_the_last_pause_outlives_more_actions_than_are_kept(tmp_path: Path) -> None:
    known = ActivityLog(tmp_path)
    known.add(paused("invoices"))
    known.add(paused("jobs"))
    for _ in range(kept_activity._LINES_MAX + 5):
        known.add(purged())
    known.add(paused("jobs", value=False))
    await known.close()
    for activity in (known, ActivityLog(tmp_path)):
        assert activity.pauses(["default/invoices", "default/jobs"]) == {"default/invoices": paused("invoices")}
        assert len(activity.all()) == ACTIONS_MAX + 1
        assert activity.recent(ACTIONS_MAX + 1, "default/invoices") == [paused("invoices")]


async def test_actions_are_known_after_a_restart_except_damaged_lines(tmp_path: Path) -> None:
    path = tmp_path / "activity.jsonl"
    known = ActivityLog(tmp_path)
    known.add(purged("a"))
    known.add(purged("b"))
    await known.close()
    assert path.stat().st_mode & 0o077 == 0
    whole = path.read_bytes()
    path.write_bytes(b"\0\0\xff\n[[\n{}\n" + whole + whole[: len(whole) // 3])  # a crash has truncated the last line
    known = ActivityLog(tmp_path)
    assert known.all() == [purged("a"), purged("b")]
    known.add(purged("c"))
    await known.close()
    assert ActivityLog(tmp_path).all() == [purged("a"), purged("b"), purged("c")]


def as_folder(path: Path) -> None:
    path.mkdir()


def as_link_to_nothing(path: Path) -> None:
    path.symlink_to(path.parent / "none" / "none")


@pytest.mark.parametrize("spoil", [as_folder, as_link_to_nothing])
async def test_a_file_that_cannot_be_used_fails_nothing(tmp_path: Path, spoil: Callable[[Path], None]) -> None:
    path = tmp_path / "activity.jsonl"
    spoil(path)
    with capture_logs() as logs:
        known = ActivityLog(tmp_path)
        for name in "abc":
            known.add(purged(name))
            await known.close()
    assert [action.name for action in known.all()] == ["a", "b", "c"]
    assert len(logs) == 1, "one warning is enough"


async def test_after_a_full_disk_the_file_gets_everything(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    known = ActivityLog(tmp_path)

    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(kept_activity, "_write_lines", full)
        known.add(purged("a"))
        await known.close()
    known.add(purged("b"))
    await known.close()
    assert ActivityLog(tmp_path).all() == [purged("a"), purged("b")]
