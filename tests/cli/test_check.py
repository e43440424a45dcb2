"""`raftq check` against a node in this process."""

import random
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, make_dataclass
from datetime import date
from functools import partial
from ipaddress import IPv4Network
from types import ModuleType
from typing import Annotated, Any, Literal, cast

import msgspec
import pydantic
import pytest

from raftq import AsyncClient, Delivery, Forbidden, NewMessage, SyncDelivery, Worker
from raftq.cli.check import sample, sources
from raftq.client.connection.request_retries import Patience
from raftq.queues.commands import VERSION_MAX
from raftq.replication.commands import SetVersion, Void
from tests.api.archive.conftest import BUDGET, Cluster, Member
from tests.api.conftest import Client
from tests.cli.conftest import Ended, Raftq
from tests.cli.helpers import Cipher
from tests.client.fake_nodes import FaultyTransport, Node

OLD, NEW = {"to": "ada@example.org"}, {"to": "ada@example.org", "language": "en"}


@dataclass
class Mail:
    to: str
    language: str


@dataclass
class Refund:
    cents: int
    note: str = ""

    def __post_init__(self) -> None:
        if self.cents < 0:
            raise ValueError(f"{self.cents} is negative")


@pytest.fixture
async def client(raftq: Raftq) -> AsyncIterator[AsyncClient]:
    """A client of the node, which gets an archive."""
    cluster = Cluster(cast("Any", None), raftq.folder)
    cluster.members = [Member(Client(raftq.node, cast("Any", None)), raftq.folder, BUDGET)]
    raftq.node.replica.apply = cluster.apply  # type: ignore[method-assign]
    cluster.apply(SetVersion(VERSION_MAX))
    async with AsyncClient(raftq.node.url) as client:
        yield client
    await cluster.members[0].archive.close()


@pytest.fixture
def release(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The module `release`, with a worker that has no handlers yet."""
    module: Any = ModuleType("release")
    module.worker = Worker()
    monkeypatch.setitem(sys.modules, "release", module)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    return module


def handle(worker: Worker, queue: str = "mails", kind: Any = Mail, **options: Any) -> None:
    def send(body) -> None:
        raise AssertionError("a check calls no handler")

    send.__annotations__["body"], send.__qualname__ = kind, "send"
    worker.handler(queue, **options)(send)


async def enqueue(client: AsyncClient, queue: str, *bodies: Any, **options: Any) -> None:
    await client.enqueue(queue, [NewMessage(body=body, **options) for body in bodies])


async def settle(client: AsyncClient, verb: str, queue: str, count: int = 1) -> None:
    await getattr(client, verb)(queue, [message.receipt for message in await client.lease(queue, max=count)])


async def schedule(client: AsyncClient, name: str, body: Any, attributes: Any = None, **target: str) -> None:
    message = {"body": body, "attributes": attributes or {}}
    await client.define_schedule(name, {"interval_seconds": 86400, "message": message, **target})


def findings(ended: Ended) -> list[tuple[str, str, dict[str, int]]]:
    found = [finding for queue in ended.json["queues"] for finding in queue["findings"]]
    return [(each["level"], each["text"], each["counts"]) for each in found]


MISSING = "`send` would reject the body: missing field `language`"


@pytest.mark.sweep
async def test_a_new_required_field_is_an_error_for_messages_in_every_state(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    """openedx/openedx-platform#14033, and pkp/pkp-lib#8707: pending jobs are checked before an upgrade."""
    await client.define_queue("mails", {"dead_letter_queue": "dead"})
    await enqueue(client, "mails", OLD, OLD, OLD, OLD, NEW)
    await enqueue(client, "mails", OLD, delay_seconds=900)
    await settle(client, "reject", "mails")
    await client.lease("mails", max=1, lease_seconds=900)
    await settle(client, "nack", "mails")
    await enqueue(client, "dead", OLD)  # did not come from `mails`
    await schedule(client, "digest", OLD, queue="mails")
    handle(release.worker)
    ended = await raftq("check", "release:worker", "--json")
    assert ended.code == 40
    assert findings(ended) == [("error", MISSING, {"waiting": 3, "failed": 1, "schedule": 1, "dead": 1})]
    text = (await raftq("check", "release:worker")).out
    assert "3 waiting, 1 already failing, the schedule `digest`, 1 dead letter" in text
    assert "ada@" not in text
    example = text.partition("Example: raftq ")[2].splitlines()[0]
    assert "ada@" in (await raftq(*example.split())).out


@pytest.mark.sweep
async def test_an_empty_queue_is_checked_against_its_archive(
    raftq: Raftq, client: AsyncClient, release: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.define_queue("mails", {})
    handle(release.worker)
    assert (await raftq("check", "release:worker")).out.startswith("no data  mails: no waiting or recent messages\n")
    await enqueue(client, "mails", OLD, NEW, NEW)
    await settle(client, "ack", "mails", 3)
    ended = await raftq("check", "release:worker")
    assert (ended.code, ended.out.splitlines()[:2]) == (40, [f"error    mails: {MISSING}", "         1 of 3 recent"])
    assert (await raftq("check", "release:worker", "--since=2200-01-01")).out.startswith("no data")
    monkeypatch.setattr(sample, "RECENT_MESSAGES", 2)
    assert (await raftq("check", "release:worker", "--strict")).out.startswith("ok       mails: 2 recent\n")


@pytest.mark.sweep
@pytest.mark.parametrize(("mode", "reason"), [("off", "is off"), ("no-bodies", "has no bodies")])
async def test_a_check_without_archived_bodies_is_incomplete(
    raftq: Raftq, client: AsyncClient, release: Any, mode: Any, reason: str
) -> None:
    await enqueue(client, "mails", OLD, NEW)
    await client.set_archive_mode("mails", mode)
    await settle(client, "ack", "mails")
    handle(release.worker)
    ended, first = await raftq("check", "release:worker"), "incomplete  mails: cannot check all recent messages"
    assert ended.code == 0
    assert ended.out.splitlines()[:2] == [f"{first}: the archive {reason}", "            Checked: 1 waiting"]
    assert (await raftq("check", "release:worker", "--fail-on-reject")).code == 0
    assert (await raftq("check", "release:worker", "--strict")).code == 40


async def test_a_check_only_reads(raftq: Raftq, client: AsyncClient, release: Any, node: Node) -> None:
    await enqueue(client, "mails", OLD)
    methods = set()
    transport = FaultyTransport(lambda exchange: methods.add(exchange.method))
    release.worker = worker = Worker(AsyncClient(node.url, transport=transport), dead_letter_queue="dead")
    handle(worker)
    handle(worker, "new")
    worker.on_start(lambda: 1 / 0)
    ended = await raftq("check", "release:worker", "--prefix", "", "--json")
    assert (ended.code, methods) == (40, {"GET"})


@pytest.mark.sweep
async def test_a_renamed_required_field_is_an_error_and_a_renamed_optional_field_a_warning(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    """activepieces/activepieces#13125."""
    await enqueue(client, "refunds", {"cents": 1, "comment": "late"})
    handle(release.worker, "refunds", Refund)
    ended, ignored = await raftq("check", "release:worker", "--json"), "`send` would ignore the field `comment`"
    assert (ended.code, findings(ended)) == (0, [("warning", ignored, {"waiting": 1})])
    assert (await raftq("check", "release:worker", "--strict")).code == 40
    assert (await raftq("check", "release:worker", "--fail-on-reject")).code == 0
    await enqueue(client, "refunds", {"amount": 1})
    ended = await raftq("check", "release:worker")
    assert (ended.code, "missing field `cents`" in ended.out) == (40, True)


async def test_a_renamed_kind_is_an_error(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    """getsentry/sentry#83313."""
    await enqueue(client, "mails", NEW, attributes={"kind": "Email", "raftq_kind_for": "mails"})
    await enqueue(client, "mails", NEW, NEW | {"cents": 1}, {})
    handle(release.worker)
    handle(release.worker, kind=Refund)
    assert [text for _, text, _ in findings(await raftq("check", "release:worker", "--json"))] == [
        "no handler has the kind `Email`",
        "the message has no kind, and its body fits `send` and `send`",
        "the message has no kind, and its body fits no handler",
    ]


@pytest.mark.sweep
async def test_a_schedule_of_a_deleted_handler_is_an_error(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    """demarche-numerique/demarche.numerique.gouv.fr#13297."""
    await schedule(client, "cleanup", None, queue="shop.cleanup")
    for queue in "shop.mails", "shop.old":
        await client.define_queue(queue, {"partitions": 2, "dead_letter_queue": "shop.dead"})
    for queue in "shop.mails", "shop.old", "shop.dead", "shop.other", "office":
        await enqueue(client, queue, NEW)
    await client.define_queue("shop.idle", {})
    handle(release.worker, "shop.mails")
    release.other = Worker()
    handle(release.other, "shop.other")
    assert (await raftq("check", "release:worker")).code == 0
    ended = await raftq("check", "release:worker", "release:other", "--prefix=shop.", "--queue=shop.mails", "--json")
    errors = {queue["queue"]: queue["checked"] for queue in ended.json["queues"] if queue["status"] == "error"}
    assert (ended.code, errors) == (40, {"shop.cleanup": {"schedule": 1}, "shop.old": {"waiting": 1}})


async def test_a_schedule_of_a_topic_counts_if_the_subscription_matches(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    await client.define_topic("sales")
    await client.subscribe("sales", "mails", {"country": ["de"], "$body": {"to": [{"prefix": "ada"}]}})
    await schedule(client, "matching", OLD, {"country": "de"}, topic="sales")
    await schedule(client, "other-country", OLD, {"country": "fr"}, topic="sales")
    await schedule(client, "other-body", {"to": "bob"}, {"country": "de"}, topic="sales")
    handle(release.worker)
    ended = await raftq("check", "release:worker")
    assert "the schedule `matching`\n" in ended.out
    example = ended.out.partition("Example: raftq ")[2].splitlines()[0]
    assert (await raftq(*example.split())).code == 0


@pytest.mark.sweep
async def test_partitions_are_scanned_up_to_the_limit(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    await client.define_queue("mails", {"partitions": 3, "dead_letter_queue": "dead"})
    for group in "abcdefg":
        await enqueue(client, "mails", OLD, group=group)
    await settle(client, "reject", "mails")
    handle(release.worker)
    ended = await raftq("check", "release:worker", "--json", "--limit=6")
    assert findings(ended) == [("error", MISSING, {"waiting": 6, "dead": 1})]
    error, incomplete = findings(await raftq("check", "release:worker", "--json", "--limit=5"))
    assert (error[2]["waiting"], incomplete[0], "--limit" in incomplete[1]) == (5, "incomplete", True)


@pytest.mark.sweep
async def test_a_shared_dead_letter_queue_is_scanned_once(
    raftq: Raftq, client: AsyncClient, release: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for queue, bodies in {"a": [OLD, OLD], "b": [OLD], "c": [NEW]}.items():
        await client.define_queue(queue, {"dead_letter_queue": "dead"})
        await enqueue(client, queue, *bodies)
        await settle(client, "reject", queue, len(bodies))
        handle(release.worker, queue)
    scanned, stored = [], sources.Sources.stored
    monkeypatch.setattr(sources.Sources, "stored", lambda self, queue: scanned.append(queue) or stored(self, queue))
    ended = await raftq("check", "release:worker", "--json")
    assert findings(ended) == [("warning", MISSING, {"dead": 2}), ("warning", MISSING, {"dead": 1})]
    assert scanned == ["a", "b", "c", "dead"]
    truncated = await raftq("check", "release:worker", "--json", "--limit=1")
    assert [level for level, *_ in findings(truncated)] == ["warning", *["incomplete"] * 3]


async def test_messages_that_are_held_for_a_quarantined_queue_are_checked(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    await client.define_topic("sales")
    await client.subscribe("sales", "mails")
    raftq.node.replica.apply(Void(1, "queue default/mails", "KeyError", "leases.py:1"))
    await client.publish("sales", [NewMessage(body=OLD)])
    handle(release.worker)
    ended = await raftq("check", "release:worker", "--json", "--prefix=mails")
    assert findings(ended) == [("error", MISSING, {"waiting": 1})]


async def test_producers_do_not_prolong_a_scan(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sources, "_PAGE_MESSAGES", 2)
    await enqueue(client, "mails", 1, 2, 3)
    bodies = []
    async for page in sources.Sources(client, None, None, 100).stored("mails"):
        bodies += [message.body for message in page]
        await enqueue(client, "mails", 4, 5, priority=9)
    assert bodies == [1, 2, 3]


@pytest.mark.usefixtures("client")
async def test_the_codec_and_the_namespace_are_those_of_the_worker(raftq: Raftq, node: Node, release: Any) -> None:
    async with AsyncClient(node.url, namespace="shop", codec=Cipher()) as client:
        await enqueue(client, "mails", OLD, NEW)
        await schedule(client, "digest", NEW, queue="mails")
    release.keyed = Worker(codec=Cipher())
    handle(release.worker)
    handle(release.keyed)
    ended = await raftq("check", "release:keyed", "release:worker", "--namespace=shop", "--json")
    undecodable = "the worker cannot decode the body: it lacks the codec or the key"
    assert findings(ended) == [
        ("error", MISSING, {"waiting": 1}),
        ("error", undecodable, {"waiting": 2, "schedule": 1}),
    ]


type Untyped = dict[str, Any]


@pytest.mark.sweep
async def test_groups_bulk_handlers_and_untyped_handlers(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    for group, body in {"a": NEW, "b": {"cents": 1}, "c": "for another program"}.items():
        await enqueue(client, "mails", body, group=group)
    handle(release.worker, groups=["a"])
    handle(release.worker, kind=Refund, groups=["b"])
    for queue in "bulk", "any", "dict", "optional", "delivery", "none":
        await enqueue(client, queue, OLD, NEW | {"cc": "bob"})
    handle(release.worker, "any", Any)
    handle(release.worker, "dict", dict[str, Any])
    handle(release.worker, "optional", Untyped | None)
    await enqueue(client, "list", [OLD])
    handle(release.worker, "list", list[dict[str, Any]])
    handle(release.worker, "delivery", Delivery)
    release.worker.handler("none")(lambda: None)

    @release.worker.bulk_handler("bulk", size=5)
    def store(mails: list[Mail], deliveries: list[SyncDelivery]) -> None: ...

    queues = (await raftq("check", "release:worker", "--json")).json["queues"]
    assert {each["queue"]: [finding["level"] for finding in each["findings"]] for each in queues} == {
        "mails": [],
        **{queue: ["untyped"] for queue in ("any", "dict", "optional", "list", "delivery")},
        "none": ["warning"],
        "bulk": ["error", "warning"],
    }
    assert queues[0]["checked"] == {"waiting": 2}


@pytest.mark.sweep
async def test_with_a_prefix_a_group_that_no_worker_takes_is_an_error(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    for group in "ab":
        await enqueue(client, "mails", NEW, group=group)
    handle(release.worker, groups=["a"])
    release.other = Worker()
    handle(release.other, groups=["b"])
    ended = await raftq("check", "release:worker", "--prefix", "mails")
    assert (ended.code, "none of the given workers handles the group" in ended.out) == (40, True)
    assert (await raftq("check", "release:worker", "release:other", "--prefix", "mails")).code == 0


@pytest.mark.sweep
async def test_groups_of_dead_letters_and_of_handled_partitions_need_no_handler(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    await client.define_queue("mails", {"partitions": 2, "dead_letter_queue": "mails.dead"})
    await enqueue(client, "mails", NEW, NEW, group="b")
    await settle(client, "reject", "mails")
    for queue, groups in {"mails": ["a"], "mails.dead": ["a"], "mails.0": None, "mails.1": None}.items():
        handle(release.worker, queue, groups=groups)
    assert (await raftq("check", "release:worker", "--prefix", "mails")).code == 0


async def test_unknown_keys_that_look_like_data_are_not_printed(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    handle(release.worker)
    keys = ["ada.lovelace", "DE89370400440532013000", "cus_9s6XKz3k", "sha256"]
    await enqueue(client, "mails", NEW | dict.fromkeys(keys))
    ended = await raftq("check", "release:worker")
    assert [key for key in keys if key in ended.out] == ["sha256"]


async def test_a_strict_check_fails_if_none_of_the_queues_exists(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    handle(release.worker)
    ended = await raftq("check", "release:worker", "--strict")
    assert (ended.code, "check the namespace" in ended.out) == (40, True)


@pytest.mark.sweep
async def test_the_output_says_that_a_narrow_token_cannot_see_all_schedules(
    raftq: Raftq, client: AsyncClient, release: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def schedules(_client: AsyncClient, prefix: str = "") -> list[Any]:
        if not prefix:
            raise Forbidden(403, {})
        return []

    handle(release.worker)
    await enqueue(client, "mails", NEW)
    assert "schedules without" not in (await raftq("check", "release:worker", "--prefix", "m")).out
    monkeypatch.setattr(AsyncClient, "schedules", schedules)
    assert "schedules without the prefix `m`" in (await raftq("check", "release:worker", "--prefix", "m")).out


async def test_a_text_of_many_brackets_is_only_text(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    handle(release.worker, kind=str)
    await enqueue(client, "mails", "[" * 100_000)
    assert (await raftq("check", "release:worker", "--strict")).code == 0


@pytest.mark.sweep
async def test_middlewares_and_own_validators_turn_errors_into_warnings(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    await enqueue(client, "mails", OLD)
    await enqueue(client, "refunds", {"cents": -4711})
    handle(release.worker)
    release.worker.middleware(lambda _delivery, _proceed: 1 / 0)
    release.other = Worker()
    handle(release.other, "refunds", Refund)
    ended = await raftq("check", "release:worker", "release:other", "--json")
    assert (ended.code, [level for level, *_ in findings(ended)]) == (0, ["warning", "warning"])
    assert "4711" not in ended.out
    for worker in "release:worker", "release:other":
        assert (await raftq("check", worker, "--fail-on-reject")).code == 40
    assert "-4711 is negative" in (await raftq("check", "release:other", "--details")).out


async def test_an_own_validator_does_not_excuse_a_missing_field(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    class Checked(pydantic.BaseModel):
        to: Annotated[str, pydantic.AfterValidator(int)]

    class Translated(Checked):
        language: str

    for queue, kind in {"mails": Translated, "union": Translated | Checked}.items():
        await enqueue(client, queue, OLD)
        handle(release.worker, queue, kind)
    ended = await raftq("check", "release:worker", "--json")
    assert (ended.code, [level for level, *_ in findings(ended)]) == (40, ["error", "warning"])


async def test_a_validator_can_neither_print_a_value_nor_end_the_check_with_success(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    @dataclass
    class Checked:
        to: str

        def __post_init__(self) -> None:
            raise msgspec.ValidationError(f"Expected `address`, but got {self.to}") if self.to else SystemExit(0)

    await enqueue(client, "mails", OLD)
    handle(release.worker, kind=Checked)
    ended = await raftq("check", "release:worker")
    assert (ended.code, "ada@" in ended.out) == (40, False)
    await enqueue(client, "mails", {"to": ""})
    assert (await raftq("check", "release:worker")).code == 2


async def test_retries_need_no_dead_letter_queue(raftq: Raftq, client: AsyncClient, release: Any) -> None:
    await client.define_queue("set", {"dead_letter_queue": "dead"})
    await client.define_queue("limited", {"max_failures": 5})
    for queue in "set", "limited", "new":
        handle(release.worker, queue, retries=3)
    handle(release.worker, "own", retries=3, dead_letter_queue="dead")
    assert findings(await raftq("check", "release:worker", "--json")) == []


async def test_a_check_that_cannot_run_does_not_pass(raftq: Raftq, release: Any, node: Node) -> None:
    assert (await raftq("check", "release:worker")).code == 2
    (raftq.folder / "exits.py").write_text("import sys; print('bye'); sys.exit(0)")
    ended = await raftq("check", "exits:worker")
    assert (ended.code, ended.out) == (2, "")
    handle(release.worker)
    assert (await raftq("check", "release:worker", "--queue=other")).code == 2
    transport, patience = FaultyTransport(lambda _: "refused"), Patience(timeout_seconds=0.01)
    release.worker = Worker(AsyncClient(node.url, transport=transport, patience=patience))
    handle(release.worker)
    assert (await raftq("check", "release:worker")).code == 30


@pytest.mark.sweep
@pytest.mark.parametrize("verb", ["nack", "reject"])
@pytest.mark.parametrize("attributes", [{}, {"kind": "Email", "raftq_kind_for": "mails"}])
async def test_with_fail_on_reject_an_earlier_failure_is_no_excuse(raftq, client, release, verb, attributes) -> None:
    await client.define_queue("mails", {"dead_letter_queue": "dead"})
    await enqueue(client, "mails", OLD, attributes=attributes)
    await settle(client, verb, "mails")
    handle(release.worker)
    assert (await raftq("check", "release:worker")).code == 0
    assert (await raftq("check", "release:worker", "--fail-on-reject")).code == 40


@pytest.mark.sweep
async def test_a_refusal_by_a_deterministic_type_of_pydantic_is_an_error(raftq, client, release) -> None:
    certain = [pydantic.EmailStr, pydantic.NameEmail, pydantic.IPvAnyAddress, pydantic.ByteSize, pydantic.Base64Str]
    certain += [pydantic.HttpUrl, Sequence[str], re.Pattern, IPv4Network, pydantic.EmailStr | int]
    doubtful = [pydantic.FilePath, pydantic.ImportString, Annotated[str, pydantic.AfterValidator(int)]]
    for number, kind in enumerate(certain + doubtful):
        await enqueue(client, f"q{number}", {"to": "(a"})
        handle(release.worker, f"q{number}", pydantic.create_model("Body", to=(kind, ...)))
    levels = [level for level, *_ in findings(await raftq("check", "release:worker", "--json"))]
    assert levels == ["error"] * len(certain) + ["warning"] * len(doubtful)


@pytest.mark.sweep
@pytest.mark.parametrize("has_kinds", [True, False])
async def test_a_frequent_kind_does_not_hide_a_rare_one(raftq, client, release, monkeypatch, has_kinds) -> None:
    monkeypatch.setattr(sources, "_PAGE_MESSAGES", 2)
    monkeypatch.setattr(sample, "RECENT_MESSAGES", 2)
    monkeypatch.setattr(sample, "SEARCHED_MESSAGES", 4)
    for kind, body in [("Refund", {"euros": 1}), *[("Mail", NEW)] * 8]:
        await enqueue(client, "mails", body, attributes={"kind": kind, "raftq_kind_for": "mails"} if has_kinds else {})
        await settle(client, "ack", "mails")
    handle(release.worker)

    @release.worker.handler("mails")
    def repay(refund: Refund) -> None: ...

    ended = await raftq("check", "release:worker")
    assert (ended.code, "1 of 3 recent" in ended.out) == (40, True)
    ended = await raftq("check", "release:worker", "--limit=6", "--strict")
    assert (ended.code, re.findall(r"(?m)^(.*?) +mails: `(\w+)`", ended.out)) == (
        0,
        [("no data", "repay"), ("ok", "send")],
    )
    [report] = (await raftq("check", "release:worker", "--limit=6", "--json")).json["queues"]
    assert (report["status"], report["handlers"]["send"]) == ("no data", {"status": "ok", "checked": {"recent": 2}})
    release.worker = Worker()  # has deleted the rare handler
    handle(release.worker)
    monkeypatch.setattr(sample, "SEARCHED_MESSAGES", 10)
    assert (await raftq("check", "release:worker")).code == (40 if has_kinds else 0)


#: The type of a field -> values that a producer with this type sends.
VALUES: dict[Any, list[Any]] = {
    int: [0, 7, -1],
    float: [0.5, 2],
    str: ["", "7", "red", "2027-01-04"],
    int | None: [None, 3],
    list[int]: [[], [1]],
    Literal["red", "green"]: ["red", "green"],
    Literal["red"]: ["red"],
    date: ["2027-01-04"],
    Mail: [NEW],
    dict[str, str]: [{}, OLD, NEW],
}
#: The name of a field -> its type, and whether it has a default.
Fields = dict[str, tuple[Any, bool]]


def changed(fields: Fields, rng: random.Random) -> Fields:
    name, rest = rng.choice([*fields]), dict(fields)
    kind, is_optional = rest.pop(name)
    other = rng.choice([*VALUES])
    added = fields | {"added": (other, rng.random() < 0.5)}
    replacements = {"renamed": fields[name]}, {name: (other, is_optional)}, {name: (kind, False)}, {}, added
    return rest | rng.choice(replacements)


def body_type(fields: Fields, rng: random.Random) -> Any:
    specs: list[Any] = [(name, kind, *[None] * is_optional) for name, (kind, is_optional) in fields.items()]
    is_closed = rng.random() < 0.3
    match rng.choice(["dataclass", "Struct", "pydantic"]):
        case "dataclass":
            return make_dataclass("Body", sorted(specs, key=len))
        case "Struct":
            return msgspec.defstruct("Body", specs, kw_only=True, forbid_unknown_fields=is_closed)
    config = pydantic.ConfigDict(extra="forbid" if is_closed else "ignore")
    definitions: Any = {name: (kind, None if is_optional else ...) for name, (kind, is_optional) in fields.items()}
    return pydantic.create_model("Body", __config__=config, **definitions)


@pytest.mark.slow
async def test_the_errors_are_exactly_the_messages_that_a_worker_then_rejects(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    rng, queues = random.Random(77), [f"q{number}" for number in range(30)]
    release.worker = worker = Worker(raftq.node.url)
    for queue in queues:
        old = {name: (rng.choice([*VALUES]), rng.random() < 0.5) for name in "abc"}
        for _ in range(6):
            sent = [name for name, (_, is_optional) in old.items() if not is_optional or rng.random() < 0.5]
            body = {name: rng.choice(VALUES[old[name][0]]) for name in sent}
            await enqueue(client, queue, rng.choice([body, body, msgspec.json.encode(body).decode()]))
        kind, is_bulk = body_type(changed(old, rng), rng), rng.random() < 0.2

        def run(body) -> None: ...

        run.__annotations__["body"] = list[kind] if is_bulk else kind
        register = partial(worker.bulk_handler, size=4) if is_bulk else worker.handler
        register(queue, dead_letter_queue=f"{queue}.dead")(run)

    async def rejected() -> dict[str, Counter[str]]:
        """Return for each queue how many messages of each source the check expects to be rejected."""
        reports = (await raftq("check", "release:worker", "--json")).json["queues"]
        assert all(sum(report["checked"].values()) == 6 for report in reports)
        counts = {queue: Counter[str]() for queue in queues}
        for report in reports:
            for finding in report["findings"]:
                if "would reject the body:" in finding["text"]:
                    assert finding["level"] == ("error" if "waiting" in finding["counts"] else "warning")
                    counts[report["queue"]].update(finding["counts"])
        return counts

    before = await rejected()
    await worker.run(signals=False, until_empty=True)
    dead = {queue: (await client.stats(f"{queue}.dead"))["ready"] for queue in queues}
    assert before == {queue: +Counter(waiting=count) for queue, count in dead.items()}
    # Not only as many, but the same messages: the check flags every dead letter, and no acked message.
    assert await rejected() == {queue: +Counter(dead=count) for queue, count in dead.items()}
    assert {0, 6} < set(dead.values())


async def test_a_wait_for_a_handler_without_a_delivery_is_a_warning(
    raftq: Raftq, client: AsyncClient, release: Any
) -> None:
    await enqueue(client, "mails", NEW)
    await enqueue(client, "mails", NEW, wait_for="approved", delay_seconds=900)
    handle(release.worker)
    [(level, text, counts)] = findings(await raftq("check", "release:worker", "--json"))
    assert (level, text.startswith("`send` takes no Delivery"), counts) == ("warning", True, {"waiting": 1})
