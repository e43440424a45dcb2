"""A message that an undo or a replay copies arrives as it was stored, and its keys keep their meaning."""

import hashlib
from typing import Any

import msgspec
import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.http.problems import Problem
from raftq.api.repairs import purge_cache
from raftq.api.repairs.internal_requests import InternalRequests
from raftq.api.repairs.queue_copy import DefinitionCopier
from raftq.client.errors import Refused
from raftq.queues import commands, message_format
from raftq.queues.archive.records import PURGED
from raftq.queues.features.replay_states import KEEP_MS
from tests.api.archive.conftest import BUDGET, Cluster
from tests.api.archive.helpers import finish
from tests.api.archive.purges_helpers import JOBS, PATH
from tests.api.repairs.replays_helpers import REPLAY, UNDO, bodies, bodies_of, library, live, purge  # noqa: F401
from tests.api.token_helpers import bearer

# ruff: noqa: F811 - `library` is a fixture

LARGE = message_format.pack_message(b'"large"', attributes=b'{"price":1.50,"context":"%b"}' % (b"x" * 10_000))
SMALL = message_format.pack_message(b'"small"')


def store(cluster: Cluster, *messages: bytes, request_id: str | None = None) -> None:
    """Enqueue without the limits of the enqueue route, as the SQS API does."""
    request = None if request_id is None else commands.RequestKey(request_id, KEEP_MS)
    cluster.apply(commands.Enqueue(JOBS, [commands.EnqueuePart(0, 0, message_format.pack(messages))], request))


async def remove_all(cluster: Cluster, path: str) -> None:
    await (purge(cluster) if path == UNDO else cluster.settle("ack", await cluster.client.lease(max=20)))


@pytest.mark.sweep
@pytest.mark.parametrize("path", [REPLAY, UNDO])
@pytest.mark.usefixtures("library")
async def test_messages_at_the_limits_of_sqs_return_unchanged(cluster: Cluster, path: str) -> None:
    ten = msgspec.json.encode({f"a{number}": "x" for number in range(10)} | {"AWS.sqs": "{}"})
    stored = [
        LARGE,
        message_format.pack_message(b'"%b"' % (b"x" * 2**20)),
        message_format.pack_message(b"1", attributes=ten),
    ]
    for data in stored:
        store(cluster, data)
    for _ in stored if path == REPLAY else [None]:
        if live(cluster):
            await remove_all(cluster, path)
    assert (await finish(cluster, path))["enqueued"] == 3
    assert [message_format.expand(copy.message.data) for copy in live(cluster)] == stored


@pytest.mark.parametrize("path", [REPLAY, UNDO])
@pytest.mark.usefixtures("library")
async def test_a_page_that_0_5_0_has_enqueued_is_recognized_by_its_request_id(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    store(cluster, SMALL, LARGE, SMALL)
    await remove_all(cluster, path)
    if path == UNDO:
        index = next(meta.index for meta, command in cluster.log if isinstance(command, commands.PurgeQueue))
        identity, saves = f'["UndoRun",["default/jobs",1,{index}]]', 3
    else:
        identity, saves = '["ReplayRun",["default/jobs",[null,null,null,null],[["acked"],null,null,null]]]', 1
    name = hashlib.sha256(identity.encode()).hexdigest()[:32]
    expected, enqueue = f"archive-{name}-{cluster.client.replica.index}-{saves}", InternalRequests.enqueue

    async def after_old_node(requests: InternalRequests, *arguments: Any) -> Any:
        store(cluster, SMALL, SMALL, request_id=expected)  # it has refused the large message, and then died
        return await enqueue(requests, *arguments)

    monkeypatch.setattr(InternalRequests, "enqueue", after_old_node)
    result = await finish(cluster, path)
    assert (bodies(cluster), result["enqueued"]) == (["small", "small"], 2)
    assert result["left_out"]["refused"]["details"][0].startswith("1-0-2")


async def test_a_restored_dead_letter_is_redriven_to_its_queue(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("mails", {"dead_letter_queue": "jobs"})
    await library.enqueue("mails", [NewMessage(body="a")])
    await library.reject("mails", [(await library.lease("mails"))[0].receipt], reason="bounced")
    before = live(cluster)[0].message.data
    await purge(cluster)
    assert (await library.undelete_queue("jobs")).left_out.keys() == {"identity"}
    assert live(cluster)[0].message.data == before
    cluster.apply(commands.Redrive(JOBS))
    cluster.expire()
    assert bodies_of(await library.lease("mails")) == ["a"]


@pytest.mark.parametrize(("grant", "status"), [("produce:other", 403), ("produce:mails", 200)])
async def test_a_copy_can_name_only_an_origin_to_which_the_token_may_send(
    cluster: Cluster, library: AsyncClient, grant: str, status: int
) -> None:
    await library.define_queue("jobs", {})
    cluster.client.node.tokens_required = True
    origin = dict.fromkeys(["failures", "deliveries", "enqueued_at_ms", "dead_at_ms", "redriven"], 1)
    message = {"body": 1, "dead_letter": origin | {"queue": "mails", "id": "1-0-1", "reason": "rejected"}}
    headers = bearer(cluster.client, "admin:jobs", "produce:jobs", grant)
    assert (await cluster.client("POST", f"{PATH}/copies", {"messages": [message]}, headers=headers)).status == status


@pytest.mark.sweep
@pytest.mark.parametrize("attributes", ["[]", "{}", '{"a":[]}', '{"a":1} ', '{"a":1e999}', "x"])
async def test_a_copy_with_unreadable_attributes_is_refused(
    cluster: Cluster, library: AsyncClient, attributes: str
) -> None:
    await library.define_queue("jobs", {})
    body = {"messages": [{"body": 1, "attributes_json": attributes}]}
    assert (await cluster.client("POST", f"{PATH}/copies", body)).status == 422


async def test_an_undo_restores_each_setting_that_still_has_its_default(cluster: Cluster, library: AsyncClient) -> None:
    old = {"max_leased": 1, "rate_limit": 5, "max_messages": 1, "max_failures": 2, "lease_seconds": 7}
    await library.define_queue("jobs", old)
    await library.enqueue("jobs", [NewMessage(body="old", dedup_id="a")])
    await purge(cluster, "DELETE")
    await library.define_queue("jobs", {"dead_letter_queue": "dead", "lease_seconds": 9})
    await cluster.client.enqueue("new")
    result = await library.undelete_queue("jobs")
    settings: Any = await library.queue_settings("jobs")
    assert {name: settings[name] for name in old} == old | {"lease_seconds": 9}
    assert result.left_out["setting"].details == ["lease_seconds was 7.0", "dead_letter_queue was null"]
    assert (bodies(cluster), live(cluster)[1].dedup_id) == (["new", "old"], "a")


@pytest.mark.sweep
@pytest.mark.parametrize("setting", ["max_leased_per_group", "partitions"])
async def test_a_setting_that_the_queue_cannot_get_back_needs_a_new_queue(
    cluster: Cluster, library: AsyncClient, setting: str
) -> None:
    await library.define_queue("jobs", {setting: 1})
    await library.enqueue("jobs", [NewMessage(body=1, group="g"), NewMessage(body=2, replace_key="k")])
    await purge(cluster, "DELETE")
    await library.enqueue("jobs", [NewMessage(body=3, replace_key="k")])
    index = cluster.client.replica.index
    with pytest.raises(Refused, match=f"{setting}.*--to restored-jobs"):
        await library.undelete_queue("jobs")
    assert cluster.client.replica.index == index
    result = await library.undelete_queue("jobs", to="fresh")
    assert "raftq move jobs --to fresh" in result.next_steps[0]
    await library.move_messages("jobs", to="fresh")
    assert dict(await library.queue_settings("fresh"))[setting] == 1
    assert bodies_of(await library.lease("fresh", max=9)) == [1, 3]
    assert ((await library.undelete_queue("jobs")).to, bodies(cluster)) == ("fresh", [])
    assert (await library.undelete_queue("jobs", again=True, to="second")).enqueued == 2


async def test_an_undo_skips_a_message_whose_replacement_has_finished(cluster: Cluster, library: AsyncClient) -> None:
    await library.enqueue("jobs", [NewMessage(body="old", replace_key="k"), NewMessage(body="other", replace_key="o")])
    await purge(cluster)
    await library.enqueue("jobs", [NewMessage(body="new", replace_key="k")])
    await remove_all(cluster, REPLAY)
    assert ((await library.undelete_queue("jobs")).left_out["replaced"].count, bodies(cluster)) == (1, ["other"])
    assert await cluster.bodies("outcome=acked") == ["new"]


async def test_the_copy_of_an_older_purge_does_not_replace_a_newer_value(
    cluster: Cluster, library: AsyncClient
) -> None:
    for body in ("old", "new"):
        await library.enqueue("jobs", [NewMessage(body=body, replace_key="k")])
        await purge(cluster)
    for item in reversed((await library.archived_purges("jobs")).purges):
        await library.undelete_queue("jobs", purge_id=item.id)
    assert bodies(cluster) == ["new"]


async def test_partial_restores_the_messages_without_the_setting(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {"max_leased_per_group": 1, "group_rate_limit": 3, "max_leased": 2})
    await cluster.client.enqueue("old")
    await purge(cluster, "DELETE")
    await cluster.client.enqueue("new")
    result = await library.undelete_queue("jobs", partial=True)
    assert (bodies(cluster), result.left_out["setting"].count) == (["new", "old"], 2)


async def test_an_undo_of_one_partition_names_the_other_purges(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {"partitions": 2})
    for name in ("jobs.0", "jobs.1"):
        await library.enqueue(name, [NewMessage(body=1)])
        await library.purge_queue(name)
    cluster.expire()
    first = (await library.archived_purges("jobs")).purges[1].id
    [warning] = (await library.undelete_queue("jobs", dry_run=True)).warnings
    assert ("jobs.0" in warning, f"--purge {first}" in warning) == (True, True)


@pytest.mark.sweep
async def test_an_undo_keeps_no_content_in_memory_between_its_steps(cluster: Cluster, library: AsyncClient) -> None:
    sent = [
        NewMessage(body=f"{number}-{'x' * 999}", priority=number % 3, delay_seconds=number % 2) for number in range(12)
    ]
    for message in sent:
        await library.enqueue("jobs", [message])
    await purge(cluster)
    while not (step := (await cluster.client("POST", UNDO, {})).json)["enqueued"]:
        pass
    [task] = purge_cache.cache_of(cluster.client.node.api.shared)._tasks.values()
    assert max(len(copy.message.data) for copy in task.result()._buffer) < 10
    assert not step["done"]
    await library.undelete_queue("jobs")
    assert sorted(bodies(cluster)) == sorted(message.body for message in sent)


@pytest.mark.sweep
@pytest.mark.parametrize("rate", [None, 1])
async def test_a_replay_keeps_the_order_of_a_group_that_was_acked_in_another(
    cluster: Cluster, library: AsyncClient, rate: int | None
) -> None:
    await library.define_queue("jobs", {"max_leased_per_group": 9})
    await cluster.run_jobs("x")
    await library.enqueue("jobs", [NewMessage(body=body, group="g") for body in "abcde"])
    leased = await cluster.client.lease(max=5)
    for index in (2, 1, 0, 4, 3):
        await cluster.settle("ack", [leased[index]])
    await finish(cluster, REPLAY, messages_per_second=rate)
    assert bodies(cluster) == [*"xabcde"]


async def test_a_replay_waits_until_a_purge_is_archived(
    cluster: Cluster, library: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.client.enqueue("a")
    await library.purge_queue("jobs")
    assert (await cluster.client("POST", REPLAY, {"outcomes": ["purged"]})).json["reason"] == "purge-recording"

    async def sleep(_seconds: float) -> None:
        cluster.expire()

    monkeypatch.setattr("raftq.client.operations.replays.asyncio", type("Clock", (), {"sleep": staticmethod(sleep)}))
    assert (await library.replay_archived("jobs", outcomes=["purged"])).enqueued == 1


@pytest.mark.sweep
@pytest.mark.parametrize("outcome", ["acked", "purged"])
async def test_again_after_a_second_incident_takes_only_its_jobs(
    cluster: Cluster, library: AsyncClient, outcome: Any
) -> None:
    for body in ("first", "second"):
        await cluster.client.enqueue(body)
        await remove_all(cluster, UNDO if outcome == "purged" else REPLAY)
        await library.replay_archived("jobs", outcomes=[outcome], again=True)
        assert bodies(cluster) == [body]
        await remove_all(cluster, REPLAY)


async def test_a_replay_warns_of_its_losses_and_of_copies(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.run_jobs("a")
    [losses] = (await library.replay_archived("jobs", dry_run=True)).warnings
    assert "`then`" in losses
    await library.replay_archived("jobs")
    await remove_all(cluster, REPLAY)
    _, copies = (await library.replay_archived("jobs", text="a", repeated="send", dry_run=True)).warnings
    assert "copies from an earlier replay" in copies


async def test_a_copy_into_a_full_queue_or_an_unknown_batch_gets_a_documented_problem(
    cluster: Cluster, library: AsyncClient
) -> None:
    await library.define_queue("jobs", {"max_messages": 1})
    chained = {"body": 1, "then": [{"queue": "next", "body": 2, "batch": "unknown"}]}
    for messages, status in [([{"body": 1}] * 2, 429), ([chained], 404)]:
        assert (await cluster.client("POST", f"{PATH}/copies", {"messages": messages})).status == status


async def test_a_dead_letter_with_a_time_that_no_calendar_has_is_refused(
    cluster: Cluster, library: AsyncClient
) -> None:
    await library.define_queue("jobs", {})
    origin = dict.fromkeys(["failures", "deliveries", "enqueued_at_ms", "redriven"], 1) | {"dead_at_ms": 2**52}
    message = {"body": 1, "dead_letter": origin | {"queue": "mails", "id": "1-0-1", "reason": "rejected"}}
    assert (await cluster.client("POST", f"{PATH}/copies", {"messages": [message]})).status == 422


async def test_the_pages_of_a_restore_are_added_up_in_the_activity_log(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {})
    for request_id in "abcc":
        await library.enqueue_copies("jobs", [{"body": 1}, {"body": 2}], request_id=request_id)
    actions = (await cluster.client("GET", "/v1/activity")).json["actions"]
    rows = [action["changes"].get("messages", 0) for action in actions if "restored" in action["did"]]
    assert sum(rows) == 6
    assert len(rows) <= 2  # a new minute may have begun


async def test_an_undo_that_fails_after_creating_the_queue_still_completes_its_definition(
    cluster: Cluster, library: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.client.enqueue("a", "b")
    await library.change_queue("jobs", {"max_messages": 1})
    await purge(cluster)
    [purged] = (await library.archived_purges("jobs")).purges
    await purge(cluster, "DELETE")

    async def fail(_copier: DefinitionCopier) -> None:
        raise Problem("conflict", "The step is interrupted.")

    with monkeypatch.context() as patch:
        patch.setattr(DefinitionCopier, "copy_metadata", fail)
        while (await cluster.client("POST", UNDO, {"purge": purged.id})).status == 200:
            assert not live(cluster)
    assert (await library.undelete_queue("jobs", purge_id=purged.id)).enqueued == 2
    assert (await library.queue_settings("jobs"))["max_messages"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_the_steps_that_keep_the_name_subscribe_the_queue_again(
    cluster: Cluster, library: AsyncClient, method: str
) -> None:
    await library.define_topic("sales")
    await library.subscribe("sales", "jobs", {"shop": ["a b"]})
    await cluster.client.enqueue("old")
    await purge(cluster, method)
    await cluster.client.enqueue("new")
    steps = (await library.undelete_queue("jobs", to="fresh")).next_steps
    assert steps[-1] == """raftq topics subscribe sales jobs --filter '{"shop":["a b"]}'"""


async def test_a_finished_message_replaces_only_in_its_own_partition(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {"partitions": 2})
    for name in ("jobs.0", "jobs.1"):
        await library.enqueue(name, [NewMessage(body=name, replace_key="k")])
    await purge(cluster)
    await library.enqueue("jobs.1", [NewMessage(body="new", replace_key="k")])
    await remove_all(cluster, REPLAY)
    await library.undelete_queue("jobs")
    assert bodies(cluster) == ["jobs.0"]


async def test_an_undo_names_the_unfinished_undo_of_another_purge(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.client.enqueue(*"abcde")
    await purge(cluster)
    while not (step := (await cluster.client("POST", UNDO, {})).json)["enqueued"]:
        pass
    await purge(cluster, "DELETE")
    [warning] = (await library.undelete_queue("jobs", dry_run=True)).warnings
    assert ("after 3 of 5" in warning, f"--purge {step['purge']['id']}" in warning) == (True, True)


@pytest.mark.parametrize("method", ["POST", "DELETE"])
@pytest.mark.usefixtures("library")
async def test_the_pause_of_a_group_is_copied_only_after_a_deletion(cluster: Cluster, method: str) -> None:
    await cluster.client("PUT", PATH, {"max_leased_per_group": 1})
    store(cluster, message_format.pack_message(b"1", group=b"acme"))
    assert (await cluster.client("POST", f"{PATH}/pause", {"group": "acme"})).status == 200
    await purge(cluster, method)
    left_out = str((await finish(cluster, UNDO))["left_out"])
    is_deleted = method == "DELETE"
    assert ("paused here too" in left_out, "acme" in left_out) == (is_deleted, is_deleted)
    assert await cluster.client.lease() == []


@pytest.mark.parametrize("queue", ["jobs", "other"], ids=["undo", "move"])
async def test_the_first_json_lease_of_a_copy_has_its_progress(cluster: Cluster, queue: str) -> None:
    client = await cluster.start()
    store(cluster, SMALL, SMALL, SMALL)
    leased = await client.lease(max=3)
    await cluster.settle("extend", leased[1:2], progress={"rows": 500})
    await cluster.settle("release", leased)
    if queue == "jobs":
        await purge(cluster)
        await finish(cluster, UNDO)
    else:
        await client("PUT", f"/v1/queues/{queue}")
        await finish(cluster, f"{PATH}/move", to=queue)
    assert [message.get("progress") for message in await client.lease(queue, max=3)] == [None, {"rows": 500}, None]


@pytest.mark.sweep
@pytest.mark.parametrize("meanwhile", ["nothing", "purge", "six days"])
async def test_a_partial_undo_is_completed_once_the_gap_has_closed(cluster: Cluster, meanwhile: str) -> None:
    client = await cluster.start(2, BUDGET._replace(seconds=30 * 86_400))
    await client("PUT", PATH, {"max_messages": 3})
    for body in "abc":
        await client.enqueue(body)
    await client("POST", f"{PATH}/purge", {})
    await cluster.flush()
    cluster.apply(commands.Expire(1))
    cluster.members[0].archive.lose(PURGED)
    await cluster.flush()
    cluster.expire()
    peers = client.replica.members
    client.replica.members = []
    partial = await finish(cluster, UNDO, purge=1, partial=True)
    assert (bodies(cluster), partial["left_out"]["gap"]["count"]) == (["b", "c"], 1)
    client.replica.members = peers
    if meanwhile == "purge":
        await purge(cluster)
    elif meanwhile == "six days":
        client.replica.later(6 * 86_400)
    before = bodies(cluster)
    result = await finish(cluster, UNDO, purge=1)
    if meanwhile == "nothing":
        assert (bodies(cluster), result["enqueued"], result["left_out"].keys()) == (["b", "c", "a"], 3, {"identity"})
    else:  # the queue may have forgotten which messages it has got
        assert (bodies(cluster), "gap" in result["left_out"]) == (before, True)
