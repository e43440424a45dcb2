"""`raftq apply` and `raftq export` against a node in this process."""

import re
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from raftq.api.http.request_schemas import QueueRequest
from raftq.cli.apply import commands, plan
from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound
from raftq.node.credentials import first_token, secret_file
from raftq.node.exit_codes import Exit
from raftq.queues.commands import SubscribeDurable
from raftq.queues.features.topics import topics
from raftq.testing import Server
from tests.cli.conftest import Ended, Raftq
from tests.client.fake_nodes import IMPATIENT, Node
from tests.docs.blocks import ROOT, of

SHOP = """
[queues.mails]
dead_letter_queue = "mails.dead"
rate_limit = 10
backoff = { initial_seconds = 0.0014 }
subscriptions = { sales = { country = ["de", "at"] } }
[queues."mails.dead"]
retention_seconds = "14d"
archive = "off"
[topics.sales]
[schedules.digest]
cron = "@daily"
queue = "mails"
message = { body = { report = "daily" } }
"""


def schedule(name: str, queue: str = "mails") -> str:
    return f'[schedules."{name}"]\ninterval_seconds = "1h"\nqueue = "{queue}"\n'


def by_hand(**fields: Any) -> dict[str, Any]:
    return {"interval_seconds": 3600, "queue": "mails", "message": {"body": None}} | fields


@pytest.fixture
async def client(node: Node) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(node.url, patience=IMPATIENT) as client:
        yield client


async def apply(raftq: Raftq, text: str, *flags: str, name: str = "shop") -> Ended:
    (raftq.folder / "queues.toml").write_text(f'name = "{name}"\n{text}')
    return await raftq("apply", "queues.toml", *(flags or ["--yes"]))


async def schedule_names(client: AsyncClient) -> list[str]:
    return [state["name"] for state in await client.schedules()]


async def export_and_plan(raftq: Raftq, *flags: str) -> tuple[dict[str, Any], str]:
    """Check that the exported file has an empty plan. Return its content and the warnings."""
    exported = await raftq("export", "--name", "shop", *flags)
    (raftq.folder / "exported.toml").write_text(exported.out)
    planned = await raftq("apply", "exported.toml", "--dry-run", "--json")
    assert (exported.code, planned.code, planned.error) == (0, 0, ""), planned.out
    assert planned.json["changes"] == []
    return tomllib.loads(exported.out), exported.error


@pytest.mark.sweep
async def test_a_plan_comes_before_every_change_and_is_empty_afterwards(raftq: Raftq, client: AsyncClient) -> None:
    planned = await apply(raftq, SHOP, "--dry-run")
    assert planned.code == Exit.CHANGES_PLANNED == 41
    assert [line.partition(":")[0] for line in planned.out.splitlines()] == [
        "+ queue mails.dead",
        "~ archive mails.dead",
        "+ queue mails",
        "+ topic sales",
        "+ subscription of mails to sales",
        "+ schedule digest",
        "Dry run",
    ]
    unconfirmed = await raftq("apply", "queues.toml")
    assert (unconfirmed.code, "add --yes" in unconfirmed.error, await client.queues()) == (Exit.USAGE, True, [])

    done = await apply(raftq, SHOP, "--yes", "--json")
    assert (done.code, {change["status"] for change in done.json["changes"]}) == (0, {"done"})
    assert (await client.queue_settings("mails.dead"))["retention_seconds"] == 14 * 86_400
    assert await client.subscriptions("sales") == [{"queue": "mails", "filter": {"country": ["de", "at"]}}]
    assert await apply(raftq, SHOP, "--dry-run") == (0, "No changes: the cluster matches the file.\n", "")


async def test_an_operators_change_of_another_setting_stays(raftq: Raftq, client: AsyncClient) -> None:
    """TkTech/chancy#72"""
    await client.define_queue("mails", {"rate_limit": 5, "max_leased": 3, "lease_seconds": 60})
    ended = await apply(raftq, '[queues.mails]\nrate_limit = 10\nlease_seconds = "default"')
    assert ended.out.splitlines()[:2] == [
        "~ queue mails: rate_limit 5 -> 10, lease_seconds 1m -> 30s",
        "    kept, but not in the file: max_leased = 3",
    ]
    state = await client.queue_settings("mails")
    assert (state["rate_limit"], state["max_leased"], state["lease_seconds"]) == (10, 3, 30)


@pytest.mark.sweep
async def test_no_queue_or_topic_is_deleted_and_no_pause_ends(raftq: Raftq, client: AsyncClient) -> None:
    await apply(raftq, SHOP)
    await client.pause("mails")
    await client.pause_schedule("digest")
    await client.define_schedule("defined-paused", by_hand(paused=True))
    assert (
        await apply(raftq, "[queues.mails]\nrate_limit = 1\n" + schedule("digest") + schedule("defined-paused"))
    ).code == 0
    assert [(state["name"], state["paused"]) for state in await client.queues()] == [
        ("mails", True),
        ("mails.dead", False),
    ]
    assert [state["paused"] for state in await client.schedules()] == [True, True]
    assert len(await client.subscriptions("sales")) == 1


async def test_a_schedule_that_left_the_file_stops_and_its_messages_stay(raftq: Raftq, client: AsyncClient) -> None:
    """rails/solid_queue#382, sidekiq-cron/sidekiq-cron#396"""
    await apply(raftq, schedule("weekly"))
    await apply(raftq, schedule("foreign"), name="billing")
    await client.define_schedule("manual", by_hand())
    await client.run_schedule("weekly")
    assert (await apply(raftq, "")).out == "- schedule weekly: no longer in the file\nApplied.\n"
    assert await schedule_names(client) == ["foreign", "manual"]
    assert (await client.stats("mails"))["ready"] == 1


async def test_a_schedule_without_a_mark_is_adopted_and_later_deleted(raftq: Raftq, client: AsyncClient) -> None:
    """chatwoot/chatwoot#13877"""
    before = await client.define_schedule("weekly", by_hand())
    assert (await apply(raftq, schedule("weekly"))).out == "= schedule weekly: adopted by this file\nApplied.\n"
    assert (await client.schedule("weekly"))["next_at_ms"] == before["next_at_ms"]
    await apply(raftq, "")
    assert await schedule_names(client) == []


async def test_a_limit_that_equals_the_files_value_is_adopted_from_the_workers(
    raftq: Raftq, client: AsyncClient
) -> None:
    await client.queue("mails").define(dead_letter_queue="dead")
    await client._raise_limits("mails", {"result_seconds": 60})
    file = "[queues.mails]\nmax_failures = 20\nresult_seconds = 60\n"
    assert "= queue mails: workers no longer raise max_failures or result_seconds" in (await apply(raftq, file)).out

    settings = await client._raise_limits("mails", {"max_failures": 30, "result_seconds": 600})
    assert (settings["max_failures"], settings["result_seconds"]) == (20, 60)
    assert "queue mails: workers" not in (await apply(raftq, file)).out


async def test_default_resets_an_operators_limit_but_not_a_workers(raftq: Raftq, client: AsyncClient) -> None:
    await client.queue("mails").define(dead_letter_queue="dead", max_failures=5)
    await client._raise_limits("mails", {"result_seconds": 600})
    await apply(raftq, '[queues.mails]\nmax_failures = "default"\nresult_seconds = "default"\n')

    settings = await client.queue_settings("mails")
    assert (settings["max_failures"], settings["result_seconds"]) == (20, 600)


async def test_a_removed_schedule_sends_nothing_more(raftq: Raftq, client: AsyncClient) -> None:
    """cheddar-me/gouda#17: only the cluster has the schedule, so a worker of an old release cannot enqueue it."""
    await apply(raftq, "[queues.mails]\n" + schedule("weekly"))
    await client.run_schedule("weekly")
    await apply(raftq, "[queues.mails]")
    [message] = await client.lease("mails")
    await client.ack("mails", [message.receipt])
    with pytest.raises(NotFound):
        await client.run_schedule("weekly")
    assert (await schedule_names(client), (await client.stats("mails"))["totals"]["enqueued"]) == ([], 1)


async def test_a_failed_run_says_what_was_done_and_deletes_nothing(raftq: Raftq, node: Node, tmp_path: Path) -> None:
    """zipline-ai/chronon#1998"""
    await apply(raftq, schedule("shop.old", "shop.mails"))
    text, kept = first_token.generate()
    secret_file.write(tmp_path / "first", kept)
    node.replica.apply(first_token.read(tmp_path / "first"))
    node.tokens_required, raftq.environment["RAFTQ_TOKEN"] = True, text
    raftq.environment["RAFTQ_TOKEN"] = (await raftq("tokens", "create", "ci", "--grant", "admin:shop.*")).out.strip()
    changed = '[queues."shop.mails"]\n' + schedule("shop.new", "billing")

    unlisted = await apply(raftq, changed)
    assert (unlisted.code, unlisted.out, 'prefix = "shop."' in unlisted.error) == (Exit.REFUSED, "", True)
    refused = await apply(raftq, f'prefix = "shop."\n{changed}')
    assert (refused.code, "lacks produce on billing" in refused.error) == (Exit.REFUSED, True), refused
    assert refused.out.splitlines()[3:] == [
        "done:     create queue shop.mails",
        "not done: create schedule shop.new",
        "not done: delete schedule shop.old",
    ]
    assert (await raftq("schedules", "show", "shop.old")).code == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[queues.parts]\npartitions = 3", "the queue has 2 partitions"),
        ("[queues.full]\npartitions = 3", "the queue has no partitions"),
        ("[queues.parts]\nrate_limit = 3", "a queue with partitions cannot have one"),
        ('[queues."parts.1"]\nmax_leased = 3', "give the settings to the queue parts"),
        ("[queues.full]\ngroup_rate_limit = 1", "needs max_leased_per_group"),
        ('[queues.full]\ndead_letter_queue = "full"', "cannot be its own"),
        ("[queues.full]\nsubscriptions.sails = {}", "there is no topic sails"),
        ('[schedules.s]\ncron = "61 * * * *"\nqueue = "q"', "has a bad minute"),
        ('[schedules.s]\ntime_zone = "Berlin"\ncron = "@daily"\nqueue = "q"', "there is no time zone"),
        ('[schedules.foreign]\ninterval_seconds = 1\nqueue = "q"', "belongs to the file named 'billing'"),
    ],
)
async def test_a_conflict_is_refused_before_the_first_write(
    raftq: Raftq, node: Node, client: AsyncClient, text: str, cause: str
) -> None:
    """rabbitmq/rabbitmq-management#627"""
    await client.define_queue("parts", {"partitions": 2})
    await client.queue("full").enqueue(1)
    await client.define_schedule("foreign", by_hand(message={"body": 1, "attributes": {"raftq_file": "billing"}}))
    index = node.replica.index
    ended = await apply(raftq, f"[queues.first]\n{text}")
    assert (ended.code, node.replica.index) == (Exit.FILE_REFUSED, index)
    assert ended.error.startswith("raftq: queues.toml, line ")
    assert cause in ended.error


@pytest.mark.sweep
async def test_a_shorter_retention_discards_only_with_the_flag(raftq: Raftq, node: Node, client: AsyncClient) -> None:
    await client.define_queue("mails", {"partitions": 2})
    await client.queue("mails").enqueue("old")
    node.replica.later(7200)
    younger = await apply(raftq, '[queues.mails]\nretention_seconds = "3h"')
    assert (younger.code, "also applies to 1 waiting message," in younger.out) == (0, True)
    shorter = '[queues.mails]\nretention_seconds = "1h"\n'
    refused = await apply(raftq, shorter)
    assert (refused.code, "add --discard" in refused.error) == (Exit.USAGE, True)
    assert "DISCARDS up to 1 waiting message (" in refused.out
    assert (await client.queue_settings("mails"))["retention_seconds"] == 3 * 3600
    moved = await apply(raftq, shorter + 'dead_letter_queue = "dead"', "--dry-run")
    assert ("moves to dead" in moved.out, moved.error) == (True, "")
    assert (await apply(raftq, shorter, "--yes", "--discard")).code == 0


async def test_the_plan_names_the_unknown_queue_of_a_schedule(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("existing", {})
    schedules = schedule("a", "mails") + schedule("b", "existing") + schedule("c", "mail")
    ended = await apply(raftq, "[queues.mails]\n" + schedules, "--dry-run")
    assert [line for line in ended.out.splitlines() if "will create" in line] == [
        "+ schedule c: interval_seconds = 1h, queue = mail; will create the queue mail, which is not in the file"
    ]


async def test_an_empty_export_says_so(raftq: Raftq, client: AsyncClient) -> None:
    await client.define_queue("mails", {})
    assert "found nothing to export" in (await raftq("export", "--name", "shop", "--prefix", "shop.")).error
    assert (await raftq("export", "--name", "shop")).error == ""


@pytest.mark.sweep
async def test_a_shorter_retention_discards_delayed_retries_only_with_the_flag(
    raftq: Raftq, client: AsyncClient
) -> None:
    await client.define_queue("mails", {"partitions": 2})
    await client.queue("mails").enqueue("retried")
    await client.queue("mails").enqueue("next week", delay_seconds=7 * 86_400)
    [message] = await client.lease("mails")
    await client.nack("mails", [message.receipt], delay_seconds=7200)
    longer = await apply(raftq, '[queues.mails]\nretention_seconds = "3h"')
    assert (longer.code, "delayed" in longer.out) == (0, False)
    refused = await apply(raftq, '[queues.mails]\nretention_seconds = "1h"')
    assert (refused.code, "DISCARDS up to 2 delayed retries" in refused.out) == (Exit.USAGE, True)


async def test_too_many_subscriptions_are_refused_and_a_partial_run_does_not_deny_its_changes(
    raftq: Raftq, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in plan, topics:
        monkeypatch.setattr(module, "SUBSCRIPTIONS_MAX", 1)
    text = "[topics.t]\n[queues.a]\nsubscriptions.t = {}\n"
    ended = await apply(raftq, text + "[queues.b]\nsubscriptions.t = {}")
    assert (ended.code, await client.queues()) == (Exit.FILE_REFUSED, [])
    await client.define_topic("t")
    await client.subscribe("t", "foreign")
    ended = await apply(raftq, text)
    assert (ended.code, "done:     create queue a" in ended.out) == (Exit.REFUSED, True)
    assert "Nothing was changed" not in ended.error


async def test_a_plan_that_became_outdated_during_the_question_is_not_applied(
    raftq: Raftq, node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.queue("mails").enqueue("old")
    monkeypatch.setattr(commands, "confirm", lambda *_: node.replica.later(7200))
    ended = await apply(raftq, '[queues.mails]\nretention_seconds = "1h"', "--json")
    assert (ended.code, "no longer up to date" in ended.error) == (Exit.USAGE, True)
    assert (await client.queue_settings("mails"))["retention_seconds"] is None


async def test_only_subscriptions_to_the_files_topics_are_removed(
    raftq: Raftq, node: Node, client: AsyncClient
) -> None:
    await apply(raftq, SHOP)
    await client.define_topic("sns")
    node.replica.apply(SubscribeDurable("default/sns", "default/mails", b"{}", {"Protocol": "sqs"}, create=True))
    ended = await apply(raftq, SHOP.replace('sales = { country = ["de", "at"] }', ""))
    assert "- subscription of mails to sales: no longer in the file" in ended.out
    assert 'kept, but not in the file: subscriptions = ["sns"]' in ended.out
    assert (await client.subscriptions("sales"), len(await client.subscriptions("sns"))) == ([], 1)


@pytest.mark.sweep
async def test_an_sns_subscription_is_neither_exported_nor_removed(
    raftq: Raftq, node: Node, client: AsyncClient
) -> None:
    await apply(raftq, SHOP + "[topics.sns]")
    node.replica.apply(SubscribeDurable("default/sns", "default/mails", b"{}", {"Protocol": "sqs"}))
    content, warnings = await export_and_plan(raftq)
    assert (list(content["queues"]["mails"]["subscriptions"]), "made through SNS" in warnings) == (["sales"], True)
    assert (await raftq("apply", "exported.toml", "--yes")).code == 0
    assert await client.subscriptions("sns") == [{"queue": "mails", "filter": {}, "sns": True}]


async def test_an_export_has_an_empty_plan_if_the_topic_of_a_schedule_is_gone(
    raftq: Raftq, client: AsyncClient
) -> None:
    await apply(raftq, '[topics.news]\n[schedules.hourly]\ninterval_seconds = "1h"\ntopic = "news"')
    await client.delete_topic("news")
    content, _ = await export_and_plan(raftq)
    assert content["schedules"]["hourly"]["topic"] == "news"


async def test_a_shorter_retention_needs_the_flag_if_a_leased_message_is_too_old(
    raftq: Raftq, node: Node, client: AsyncClient
) -> None:
    await client.queue("mails").enqueue("old")
    await client.lease("mails", lease_seconds=4 * 3600)
    node.replica.later(7200)
    assert (await apply(raftq, '[queues.mails]\nretention_seconds = "3h"')).code == 0
    refused = await apply(raftq, '[queues.mails]\nretention_seconds = "1h"')
    assert (refused.code, "DISCARDS up to 1 leased message" in refused.out) == (Exit.USAGE, True)


async def test_removing_the_dead_letter_queue_needs_the_flag_if_a_retry_is_beyond_the_retention(
    raftq: Raftq, client: AsyncClient
) -> None:
    await client.define_queue("mails", {"dead_letter_queue": "dead", "retention_seconds": 3600})
    await client.queue("mails").enqueue("retried")
    [message] = await client.lease("mails")
    await client.nack("mails", [message.receipt], delay_seconds=7200)
    refused = await apply(raftq, '[queues.mails]\ndead_letter_queue = "default"')
    assert (refused.code, "DISCARDS up to 1 delayed retry" in refused.out) == (Exit.USAGE, True)


@pytest.mark.sweep
async def test_the_refusal_of_a_group_limit_prints_the_commands_that_move_the_messages(
    raftq: Raftq, client: AsyncClient
) -> None:
    await client.define_queue("mails", {"dead_letter_queue": "dead", "partitions": 2, "max_leased_per_group": 2})
    await client.queue("mails").enqueue("waiting")
    text = 'max_leased_per_group = "default"\ndead_letter_queue = "default"\nfair = false\nbackoff.initial_seconds = 3'
    ended = await apply(raftq, f"[queues.mails]\n{text}", "--yes", "--namespace", "default")
    for command in re.findall("`raftq ([^`]+)`", ended.error)[:2]:
        assert (await raftq(*command.split())).code == 0
    created = await client.queue_settings("mails-unlimited")
    assert [created[key] for key in ("max_leased_per_group", "partitions", "max_failures")] == [None, 2, None]
    assert "`raftq move --namespace default mails --to mails-unlimited`" in ended.error


@pytest.mark.sweep
@pytest.mark.parametrize("partitions", [None, 2])
async def test_the_group_limit_is_not_removed_while_a_group_is_paused(
    raftq: Raftq, client: AsyncClient, partitions: int | None
) -> None:
    await client.define_queue("crm", {"max_leased_per_group": 1, "partitions": partitions})
    await client.pause("crm", group="acme")
    refused = await apply(raftq, text := '[queues.crm]\nmax_leased_per_group = "default"')
    assert (refused.code, "would end the pause" in refused.error) == (Exit.FILE_REFUSED, True)
    await client.resume("crm", group="acme")
    assert (await apply(raftq, text)).code == 0


async def test_an_export_says_that_it_skips_the_subscription_of_a_partition(raftq: Raftq, client: AsyncClient) -> None:
    await apply(raftq, "[topics.news]\n[queues.mails]\npartitions = 2")
    await client.subscribe("news", "mails.1")
    _, warnings = await export_and_plan(raftq)
    assert "skipped the subscription of mails.1 to news" in warnings


async def test_without_cronsim_an_alias_is_still_no_change(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "find_spec", lambda _: None)
    assert (await apply(raftq, SHOP)).code == 0
    assert (await apply(raftq, SHOP, "--dry-run")).code == 0


@pytest.mark.sweep
async def test_an_export_has_an_empty_plan_and_builds_the_same_namespace(raftq: Raftq, client: AsyncClient) -> None:
    await apply(raftq, SHOP)
    await client.define_queue("orders", {"partitions": 2, "dead_letter_queue": "mails.dead"})
    await client.define_queue("plain.0")
    await client.pause("orders")
    bodies = [None, "", "Grüße\x1b\n", b"\xff", {"until": None}, 1 << 70, 1.0, True, 0, [1, {"a.b": {}}]]
    for number, body in enumerate(bodies):
        await client.define_schedule(f"s{number}", by_hand(message={"body": body, "delay_seconds": 0}, repeat=2))
    content, warnings = await export_and_plan(raftq)
    assert (list(content["queues"]), warnings) == (["mails", "mails.dead", "orders", "plain.0"], "")
    assert content["queues"]["orders"] == {"dead_letter_queue": "mails.dead", "partitions": 2}
    assert content["queues"]["mails.dead"] == {"retention_seconds": "14d", "archive": "off"}

    raftq.environment["RAFTQ_NAMESPACE"] = "staging"
    assert (await raftq("apply", "exported.toml", "--yes")).code == 0
    assert (await export_and_plan(raftq))[0] == content
    async with AsyncClient(raftq.node.url, namespace="staging") as staging:
        copied = [state["message"]["body"] for state in await staging.schedules(prefix="s")]
    assert repr(copied) == repr([state["message"]["body"] for state in await client.schedules(prefix="s")])


async def test_an_export_says_what_it_skips(raftq: Raftq, client: AsyncClient) -> None:
    await apply(raftq, schedule("shop.foreign"), name="billing")
    await client.define_schedule("shop.secret", by_hand(message={"body": b"raftq-codec:1234"}))
    await client.define_queue("shop.mails", {"dead_letter_queue": "default"})
    content, warnings = await export_and_plan(raftq, "--prefix", "shop.")
    assert content == {"name": "shop", "prefix": "shop.", "queues": {"shop.mails": {}}}
    assert [line.split(": ")[2] for line in warnings.splitlines()] == [
        "a file cannot name a queue 'default' there",
        "it belongs to the file named 'billing'",
        "its body is encrypted",
    ]


@pytest.mark.sweep
async def test_the_files_of_the_manual_can_be_applied(raftq: Raftq, client: AsyncClient) -> None:
    base, staging = [block.text for block in of(ROOT / "docs/writing-jobs/apply.md") if block.language == "toml"]
    (raftq.folder / "queues.toml").write_text(base)
    (raftq.folder / "staging.toml").write_text(staging)
    assert (await raftq("apply", "queues.toml", "--yes")).code == 0
    assert (await client.schedule("digest"))["time_zone"] == "Europe/Berlin"
    assert (await raftq("apply", "queues.toml", "staging.toml", "--yes")).code == 0
    assert (await client.schedule("digest"))["interval_seconds"] == 600
    assert (await client.queue_settings("mails"))["rate_limit"] == 1


def example_of(kind: inspect.Type) -> Any:
    """Return a valid value of this type that is not a default."""
    match kind:
        case inspect.UnionType():
            return example_of(kind.types[0])
        case inspect.Metadata():
            return example_of(kind.type)
        case inspect.StructType():
            return {field.name: example_of(field.type) for field in kind.fields}
        case inspect.IntType() | inspect.FloatType():
            return int(kind.ge or 0) + 7
    return {inspect.BoolType: True, inspect.StrType: "other"}[type(kind)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "setting",
    [
        field
        for field in inspect.type_info(QueueRequest).fields
        if field.name not in ("paused", "pause", "dead_letters_to", "inherited_retention_seconds")
    ],
    ids=lambda field: field.name,
)
async def test_every_queue_setting_of_the_api_is_exported_and_applied(
    raftq: Raftq, client: AsyncClient, setting: inspect.Field
) -> None:
    """A new setting is tested here without a change, and must need none in cli/apply/."""
    state = await client.define_queue("q", {"max_leased_per_group": 1, setting.name: example_of(setting.type)})
    content = (await raftq("export", "--name", "shop", "--json")).json
    assert setting.name in content["queues"]["q"]
    await client.delete_queue("q")
    (raftq.folder / "q.toml").write_bytes(msgspec.toml.encode(content))
    assert (await raftq("apply", "q.toml", "--yes")).code == 0
    assert await client.queue_settings("q") == state


@pytest.mark.slow
async def test_the_test_server_applies_a_file(raftq_server: Server, tmp_path: Path) -> None:
    (tmp_path / "queues.toml").write_text(f'name = "shop"\n{SHOP}')
    (tmp_path / "wrong.toml").write_text("[queues.mails]\nrate_limit = 0")
    raftq_server.apply(tmp_path / "queues.toml")
    async with AsyncClient(raftq_server.url) as client:
        assert (await client.queue_settings("mails"))["rate_limit"] == 10
    with pytest.raises(ValueError, match=r"wrong\.toml, line 2"):
        raftq_server.apply(tmp_path / "queues.toml", tmp_path / "wrong.toml")


@pytest.mark.sweep
@pytest.mark.parametrize(
    "rest", ['[topics."a.sales"]', 'prefix = "a."', '[queues.b]\nsubscriptions = { "a.sales" = {} }']
)
async def test_the_plan_shows_a_subscribed_queue_that_has_left_the_file(raftq: Raftq, rest: str) -> None:
    await apply(raftq, '[topics."a.sales"]\n[queues."a.old"]\nsubscriptions = { "a.sales" = {} }')
    ended = await apply(raftq, rest)
    assert "! queue a.old" in ended.out
    assert "matches the file." not in ended.out
    planned = await apply(raftq, rest, "--dry-run", "--json")
    assert (planned.code, planned.json["undeclared_subscribers"]) == (0, {"a.old": ["a.sales"]})
    assert (await raftq(*ended.out.partition(": raftq ")[2].splitlines()[0].split())).code == 0
    assert "a.old" not in (await apply(raftq, rest)).out


@pytest.mark.sweep
async def test_a_later_file_switches_a_schedule_off(raftq: Raftq, client: AsyncClient) -> None:
    async def override(text: str, flag: str = "--yes") -> int:
        (raftq.folder / "staging.toml").write_text(text)
        return (await apply(raftq, SHOP, "staging.toml", flag)).code

    await client.define_schedule("digest", by_hand())
    for enabled, names in ("false", []), ("true", ["digest"]), ("false", []):
        assert await override(f"schedules.digest.enabled = {enabled}") == 0
        assert await schedule_names(client) == names
    assert await override("schedules.digest.enabled = false", "--dry-run") == 0
    assert await override("schedules.digets.enabled = false") == Exit.FILE_REFUSED
    assert await override('schedules.digest.enabled = "false"') == Exit.FILE_REFUSED
    await apply(raftq, schedule("digest"), name="other")
    assert await override("schedules.digest.enabled = false") == Exit.FILE_REFUSED
