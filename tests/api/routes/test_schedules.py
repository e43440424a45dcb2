from typing import Any

import msgspec
import pytest

from raftq.queues.commands import DefineSchedule, EnqueuePart, Schedule
from tests.api.conftest import Client, Serve
from tests.api.routes.helpers import GIVEN, SCHEDULE, put
from tests.api.token_helpers import ALL, guarded, header, made
from tests.queues.conftest import blob


async def test_a_schedule_is_defined_read_and_removed(client: Client) -> None:
    reply = await client("PUT", SCHEDULE, GIVEN)
    now = client.replica.clock_ms
    assert (reply.status, reply.json) == (
        201,
        {
            "name": "minutely",
            "cron": None,
            "time_zone": None,
            "interval_seconds": 60,
            "queue": "jobs",
            "topic": None,
            "message": {
                "body": {"report": 1},
                "attributes": {},
                "group": None,
                "priority": 3,
                "delay_seconds": None,
                "replace_key": None,
                "dedup_until": None,
            },
            "missed": "one",
            "paused": False,
            "next_at_ms": now + 60_000,
            "last_at_ms": None,
            "ticks": 0,
            "skipped": 0,
            "failed": 0,
            "failure": None,
            "repeat": None,
            "left": None,
        },
    )
    assert (await client("GET", SCHEDULE)).json == reply.json
    assert (await client("PUT", SCHEDULE, GIVEN)).status == 200
    assert (await client("DELETE", SCHEDULE)).status == 204
    for method in ("GET", "DELETE"):
        reply = await client(method, SCHEDULE)
        assert (reply.status, reply.json["schedule"]) == (404, "minutely")
        assert reply.json["detail"] == "There is no schedule minutely: create it with PUT /v1/schedules/minutely."


async def test_each_tick_enqueues_a_message(client: Client) -> None:
    first = (await put(client))["next_at_ms"]
    client.replica.later(125)
    [one, two] = await client.lease("jobs", max=9)
    assert (one["body"], one["priority"]) == ({"report": 1}, 3)
    assert one["attributes"] == {"schedule": "minutely", "tick": 1, "tick_at_ms": first}
    assert two["attributes"]["tick"] == 2
    found = (await client("GET", SCHEDULE)).json
    assert (found["ticks"], found["last_at_ms"], found["next_at_ms"]) == (2, first + 60_000, first + 120_000)
    client.replica.later(600)
    found = (await client("GET", SCHEDULE)).json
    assert (found["ticks"], found["skipped"]) == (4, 8), "one tick for the nine missed ones, and one on time"


@pytest.mark.sweep
async def test_the_message_of_a_tick_is_delivered_like_any_other(client: Client) -> None:
    await put(client)
    client.replica.later(60)
    for deliveries in (1, 2):
        [found] = await client.lease("jobs", max=9, lease_seconds=1)
        assert (found["attributes"]["tick"], found["deliveries"]) == (1, deliveries)
        client.replica.later(1)


async def test_a_run_sends_the_message_now_and_leaves_the_ticks_alone(client: Client) -> None:
    message = {"body": 1, "priority": 3, "attributes": {"kind": "daily"}}
    before = await put(client, message=message)
    client.replica.later(1)
    reply = await client("POST", f"{SCHEDULE}/run")
    assert (reply.status, reply.json["queues"]) == (201, 1)
    [found] = await client.lease("jobs", max=9, lease_seconds=600)
    assert (found["id"], found["body"], found["priority"]) == (reply.json["id"], 1, 3)
    own = {"schedule": "minutely", "tick_at_ms": client.replica.clock_ms}
    assert found["attributes"] == {"kind": "daily"} | own, "it is none of the numbered ticks"
    assert (await client("GET", SCHEDULE)).json == before
    client.replica.later(60)
    [tick] = await client.lease("jobs", max=9)
    assert (tick["attributes"]["tick"], tick["attributes"]["tick_at_ms"]) == (1, before["next_at_ms"])


async def test_a_paused_schedule_can_be_run(client: Client) -> None:
    await put(client, paused=True)
    assert (await client("POST", f"{SCHEDULE}/run")).status == 201
    assert len(await client.lease("jobs", max=9)) == 1
    assert (await client("GET", SCHEDULE)).json["next_at_ms"] is None


async def test_a_run_is_published_to_the_topic(client: Client) -> None:
    await client("PUT", "/v1/topics/news")
    for queue in "ab":
        await client("PUT", f"/v1/topics/news/subscriptions/{queue}")
    await put(client, queue=None, topic="news")
    for _ in range(2):
        reply = await client("POST", f"{SCHEDULE}/run", {"request_id": "r"})
        assert (reply.status, reply.json["id"], reply.json["queues"]) == (201, None, 2)
    assert [len(await client.lease(queue, max=9)) for queue in "ab"] == [1, 1]
    await client("DELETE", "/v1/topics/news")
    reply = await client("POST", f"{SCHEDULE}/run")
    assert (reply.status, reply.json["topic"]) == (404, "news")


async def test_a_repeated_run_sends_one_message(client: Client) -> None:
    """The request ids of two schedules and of plain enqueues do not collide, although all use the same queue."""
    await put(client)
    await client("PUT", "/v1/schedules/other", GIVEN)
    once = {"request_id": "r", "request_seconds": 60}
    first = (await client("POST", f"{SCHEDULE}/run", once)).json
    client.replica.later(1)
    assert (await client("POST", f"{SCHEDULE}/run", once)).json["id"] == first["id"]
    assert (await client("POST", "/v1/schedules/other/run", once)).json["id"] != first["id"]
    await client("POST", "/v1/queues/jobs/messages", {"body": 1} | once)
    assert len(await client.lease("jobs", max=9)) == 3
    actions = (await client("GET", "/v1/activity")).json["actions"]
    assert [one["name"] for one in actions if one["did"] == "run"] == ["other", "minutely"]


async def test_a_run_of_an_unknown_schedule_is_404(client: Client) -> None:
    reply = await client("POST", f"{SCHEDULE}/run")
    assert (reply.status, reply.json["schedule"]) == (404, "minutely")


async def test_a_run_needs_a_right_on_the_schedule_and_on_its_queue(serve: Serve) -> None:
    client = await guarded(serve)
    await client("PUT", SCHEDULE, GIVEN, headers=header(made(client, *ALL)))
    for grants, status in (
        (["produce:jobs"], 403),
        (["admin:minutely"], 403),
        (["produce:jobs", "read:minutely"], 201),
    ):
        reply = await client("POST", f"{SCHEDULE}/run", headers=header(made(client, *grants)))
        assert reply.status == status, grants


async def test_cron_in_a_time_zone(client: Client) -> None:
    """The replica's clock stands at 23:13:20 in Berlin."""
    found = await put(client, interval_seconds=None, cron="30 2 * * *", time_zone="Europe/Berlin")
    assert (found["cron"], found["time_zone"], found["interval_seconds"]) == ("30 2 * * *", "Europe/Berlin", None)
    assert found["next_at_ms"] == client.replica.clock_ms + (3 * 60 + 16) * 60_000 + 40_000
    found = await put(client, interval_seconds=None, cron="@daily")
    assert found["cron"] == "0 0 * * *"
    assert (found["time_zone"], found["next_at_ms"] % 86_400_000) == ("UTC", 0)


async def test_pause_keeps_the_counts(client: Client) -> None:
    await put(client)
    client.replica.later(61)
    assert (await put(client, paused=True))["next_at_ms"] is None
    client.replica.later(600)
    found = await put(client)
    assert (found["ticks"], found["skipped"], found["next_at_ms"]) == (1, 0, client.replica.clock_ms + 60_000)


async def test_ticks_fail_after_their_topic_was_removed(client: Client) -> None:
    to_topic = {"queue": None, "topic": "news"}
    reply = await client("PUT", SCHEDULE, GIVEN | to_topic)
    assert (reply.status, reply.json["topic"]) == (404, "news")
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/a")
    await put(client, **to_topic)
    client.replica.later(61)
    await client("DELETE", "/v1/topics/news")
    client.replica.later(61)
    found = (await client("GET", SCHEDULE)).json
    assert (found["ticks"], found["failed"]) == (1, 1)
    assert found["failure"] == "unknown_topic: there is no topic default/news"
    assert len(await client.lease("a", max=9)) == 1


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_a_schedule_shows_each_kind_of_message(client: Client, accept: str) -> None:
    headers = {"Accept": accept}
    for message, more in (
        ({"body": "eA==", "encoding": "base64"}, {}),
        ({"body": [1.50, "ü"], "attributes": {"k": 1.5}, "delay_seconds": 0.25, "replace_key": "r"}, {}),
    ):
        reply = await client("PUT", SCHEDULE, GIVEN | {"message": message | more}, headers=headers)
        found = (reply.json if accept.endswith("json") else reply.msgpack)["message"]
        if accept.endswith("json") or "encoding" not in message:
            assert {name: found[name] for name in message} == message
        else:
            assert found["body"] == b"x"
    body = msgspec.msgpack.encode(GIVEN | {"message": {"body": b"\0\xff"}})
    reply = await client("PUT", SCHEDULE, data=body, headers={"Content-Type": "application/msgpack"})
    assert reply.msgpack["message"]["body"] == b"\0\xff"
    client.replica.later(61)
    assert [one["body"] for one in await client.lease("jobs")] == ["AP8="]


async def test_schedules_are_listed(client: Client) -> None:
    for name in ("b", "a1", "a2"):
        await client("PUT", f"/v1/schedules/{name}", GIVEN)
    await client("PUT", "/v1/schedules/other", GIVEN, headers={"Raftq-Namespace": "apart"})
    first = (await client("GET", "/v1/schedules?prefix=a&limit=1")).json
    assert ([one["name"] for one in first["schedules"]], first["cursor"]) == (["a1"], "a1")
    rest = (await client("GET", "/v1/schedules?cursor=a1&consistency=stale")).json
    assert ([one["name"] for one in rest["schedules"]], rest["cursor"]) == (["a2", "b"], None)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "field", "detail"),
    [
        ({"cron": "* * * * *"}, "cron", "give either cron or interval_seconds"),
        ({"interval_seconds": None}, "cron", "give either cron or interval_seconds"),
        ({"interval_seconds": None, "cron": "61 * * * *"}, "cron", "has a bad minute: give 0 to 59"),
        ({"interval_seconds": None, "cron": "* * * *"}, "cron", "'* * * *' must be five fields"),
        ({"interval_seconds": None, "cron": "*/90 * * * *"}, "cron", "the step 90 in a field of 60 values"),
        ({"interval_seconds": None, "cron": "0 0 30 2 *"}, "cron", "has a bad day-of-month"),
        ({"interval_seconds": None, "cron": "* * * * *", "time_zone": "Mars"}, "time_zone", "no time zone 'Mars'"),
        ({"time_zone": "UTC"}, "time_zone", "is only for cron"),
        ({"interval_seconds": 0.05}, "interval_seconds", "give a number of seconds from 0.1"),
        ({"topic": "news"}, "queue", "give either queue or topic"),
        ({"queue": None}, "queue", "give either queue or topic"),
        ({"queue": "a/b"}, "queue", "a name has"),
        ({"missed": "all"}, "missed", "give one or skip"),
        ({"message": {}}, "message.body", "is missing"),
        ({"message": {"body": 1, "dedup_id": "x"}}, "message.dedup_id", "leave it out"),
        ({"message": {"body": 1, "attributes": {"tick": 1}}}, "message.attributes", "choose another name"),
        ({"message": {"body": 1, "what": 1}}, "message.what", "there is no such field"),
        ({"interval": 3}, "interval", "there is no such field"),
    ],
)
async def test_an_invalid_schedule_names_the_field(client: Client, fields: Any, field: str, detail: str) -> None:
    reply = await client("PUT", SCHEDULE, GIVEN | fields)
    assert (reply.status, reply.json["field"]) == (422, field)
    assert detail in reply.json["detail"]


async def test_a_stored_schedule_can_be_defined_again_as_it_is(client: Client) -> None:
    """An older version accepted more.

    Programs redefine their schedules at each start, and the dashboard does so to pause one.
    """
    stored = Schedule("*/90 * * * *", "UTC", None, "default/jobs", None, EnqueuePart(0, None, blob(b"1")))
    client.replica.apply(DefineSchedule("default/minutely", stored, 1))
    same = {"interval_seconds": None, "cron": stored.cron, "time_zone": stored.time_zone}
    assert (await put(client, **same, paused=True))["paused"]
    for changed in ({"time_zone": "Europe/Berlin"}, {"cron": "*/91 * * * *"}):
        assert (await client("PUT", SCHEDULE, GIVEN | same | changed)).status == 422


async def test_a_schedule_with_a_large_message_is_refused(client: Client) -> None:
    reply = await client("PUT", SCHEDULE, GIVEN | {"message": {"body": "x" * 65_530}})
    assert (reply.status, reply.json["field"]) == (413, "message")


async def test_too_many_schedules_are_409(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.queues.features.schedules.schedules.SCHEDULES_MAX", 1)
    await put(client)
    reply = await client("PUT", "/v1/schedules/more", GIVEN)
    assert (reply.status, reply.json["reason"]) == (409, "too_many_schedules")


async def test_a_schedule_ends_after_its_ticks(client: Client) -> None:
    assert (await client("PUT", SCHEDULE, GIVEN | {"repeat": 0})).status == 422
    assert (await put(client, repeat=2))["left"] == 2
    client.replica.later(61)
    assert [(await put(client, repeat=2))[name] for name in ("repeat", "left", "ticks")] == [2, 1, 1]
    client.replica.later(600)
    ended = (await client("GET", SCHEDULE)).json
    assert [ended[name] for name in ("repeat", "left", "ticks", "next_at_ms")] == [2, 0, 2, None]
    assert (await client("GET", "/v1/schedules")).json["schedules"] == [ended]
    assert (await client("GET", "/v1/queues/jobs/stats")).json["ready"] == 2
    assert (await put(client, repeat=2))["next_at_ms"] is None
    assert (await put(client, repeat=3))["left"] == 3
    assert (await put(client))["left"] is None


@pytest.mark.parametrize("target", [{}, {"queue": None, "topic": "news"}])
async def test_a_tick_that_sends_nothing_counts_as_skipped(client: Client, target: dict[str, Any]) -> None:
    await client("PUT", "/v1/topics/news")
    await client("PUT", "/v1/topics/news/subscriptions/jobs")
    first_ms = (await put(client, message={"body": 1, "dedup_until": "done"}, repeat=2, **target))["next_at_ms"]
    for _ in range(3):
        client.replica.later(60)
    found = (await client("GET", SCHEDULE)).json
    assert [found[name] for name in ("ticks", "skipped", "failed", "left", "last_at_ms")] == [1, 2, 0, 1, first_ms]
    await client("POST", "/v1/queues/jobs/purge", {})
    client.replica.later(60)
    [message] = (await client("POST", "/v1/queues/jobs/lease", {})).json["messages"]
    assert (message["attributes"]["tick"], (await client("GET", SCHEDULE)).json["left"]) == (4, 0)
