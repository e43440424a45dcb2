"""A declaration that cannot hold fails at the import, and a call that would escape it fails at the call."""

from datetime import UTC, datetime
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import AsyncClient, Worker

STRICT = {"queue": "ledger", "strict_order": True}


class Reversed:
    def encode(self, data, *_):
        return data[::-1]

    decode = encode


def task(worker=None, name="post", **options):
    def post(account="cash", cents=0, *rest, **more): ...

    return (worker or Worker()).task(name=name, **options)(post)


def handler(worker=None, queue="ledger", **options):
    return (worker or Worker()).handler(queue, **options)(lambda body: None)


def bulk_handler(worker=None, queue="ledger", **options):
    def store(bodies: list[int]): ...

    return (worker or Worker()).bulk_handler(queue, size=10, **options)(store)


@pytest.mark.sweep
@pytest.mark.parametrize("declare", [task, handler, bulk_handler])
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"rate_limit": "10/m"}, "rate_limit=100, rate_seconds=60"),
        ({"rate_limit": 0}, "rate_limit must be 1 or more"),
        ({"rate_limit": 2.5}, "rate_limit must be an integer"),
        ({"rate_seconds": 60}, "rate_seconds needs rate_limit"),
        ({"rate_limit": 1, "rate_seconds": 0}, "rate_seconds must be from 0.1 to 3,600"),
        ({"rate_limit": 1, "rate_seconds": 86_400}, "rate_seconds must be from 0.1 to 3,600"),
        ({"max_leased": True}, "max_leased must be an integer"),
        ({"max_leased": 1_000_001}, "at most 1,000,000"),
        ({"max_leased_per_group": 1_001}, "at most 1,000,"),
        ({"strict_order": "no"}, "strict_order must be True or False"),
        ({"fair": 1}, "fair must be True or False"),
        ({"strict_order": True, "max_leased_per_group": 2}, "leave max_leased_per_group out"),
    ],
)
def test_a_value_that_a_node_would_refuse_fails_at_the_import(declare, options, words):
    with pytest.raises((TypeError, ValueError), match=words):
        declare(queue="ledger", **options)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"rate_limit": 5}, "rate_limit applies to all tasks of a queue"),
        ({"queue": ["raftq.tasks", "ledger"], "strict_order": True}, "strict_order applies to all tasks"),
        ({**STRICT, "priority": 9}, "priority would change the order"),
        ({**STRICT, "delay_seconds": 1}, "delay_seconds would change the order"),
        ({"group_by": "acount"}, "not 'acount': it has account, cents$"),
        ({"group_by": "rest"}, "not 'rest'"),
        ({"group_by": "more"}, "not 'more'"),
        ({"group_by": ["account"]}, "name of one parameter"),
        ({"group": "account"}, 'write group_by="PARAMETER"'),
    ],
)
def test_a_task_that_cannot_hold_its_declaration_fails_at_the_import(options, words):
    with pytest.raises((TypeError, ValueError), match=words):
        task(**options)


def test_the_functions_of_a_queue_must_declare_the_same():
    worker = Worker()
    task(worker, "first", queue="crm", rate_limit=5)
    handler(worker, "by-kind", kind="first", fair=True)
    handler(worker, "by-group", groups=["ada"], strict_order=True)

    with pytest.raises(ValueError, match="the same rate_limit"):
        task(worker, "second", queue="crm")
    with pytest.raises(ValueError, match="the same rate_seconds"):
        task(worker, "second", queue="crm", rate_limit=5, rate_seconds=60)
    with pytest.raises(ValueError, match="the same fair"):
        handler(worker, "by-kind", kind="second")
    with pytest.raises(ValueError, match="the same strict_order"):
        handler(worker, "by-group", groups=["bob"])


def test_declarations_that_mean_the_same_agree():
    worker = Worker()
    task(worker, "first", **STRICT, rate_limit=5)

    second = task(worker, "second", **STRICT, max_leased_per_group=1, fair=False, rate_limit=5, rate_seconds=1.0)

    assert second.queue == "ledger"


def test_no_group_reveals_an_encrypted_argument():
    with pytest.raises(ValueError, match="not encrypted"):
        task(Worker(codec=Reversed()), group_by="account")

    worker = Worker()
    post = task(worker, group_by="account")
    worker.urls = AsyncClient(codec=Reversed())
    with pytest.raises(ValueError, match="not encrypted"):
        post.message("ada")


@pytest.mark.sweep
@given(st.text(min_size=1, max_size=20) | st.integers(-(2**63), 2**63 - 1), st.booleans())
def test_the_group_is_the_argument_however_it_is_passed(account, is_named):
    post = task(**STRICT, group_by="account")

    message = post.message(cents=1, account=account) if is_named else post.message(account, 1)

    assert message.group == str(account)


async def test_each_road_of_a_call_gets_the_group(raftq_recorder):
    worker = Worker()

    @worker.task(**STRICT, group_by="account")
    def post(account: str | UUID = "cash"): ...

    await post.aenqueue("ada")
    await post.aenqueue()
    await post.aenqueue(UUID(int=1))
    await post.using(group="own").aenqueue("ada")
    await post.using(group="own").using(group=None).aenqueue("bob")
    await post.aenqueue_many([post.message("eve"), post.message("joe")])

    groups = [message.group for message in raftq_recorder.enqueued("ledger")]
    assert groups == ["ada", "cash", str(UUID(int=1)), "own", "bob", "eve", "joe"]


@pytest.mark.parametrize("account", [None, 1.5, True, "", "x" * 1_000, ["ada"]], ids=lambda value: repr(value)[:9])
def test_an_argument_that_is_no_group_is_refused(account):
    with pytest.raises((TypeError, ValueError), match="the argument 'account' is the job's group"):
        task(group_by="account").message(account)


@pytest.mark.parametrize("setting", [{"strict_order": True}, {"max_leased_per_group": 3}], ids=str)
def test_no_road_sends_a_call_without_its_group(setting, raftq_recorder):
    worker = Worker()
    post = task(worker, queue="ledger", **setting)
    handle = handler(worker, "handled", **setting)
    store = bulk_handler(worker, "stored", **setting)
    calls = [
        post.enqueue,
        post.message,
        post.with_result,
        post.using(when="failed").message,
        lambda: worker.schedule("nightly", interval_seconds=60)(post),
        lambda: worker.schedule("nightly", interval_seconds=60, body=1)(handle),
        lambda: handle.enqueue(1),
        lambda: handle.enqueue_many([1]),
        lambda: handle.enqueue_many([handler(worker, "other").message(1)]),
        lambda: handle.message(1),
        handle.with_result,
        lambda: store.enqueue(1),
    ]

    for call in calls:
        with pytest.raises(ValueError, match="each call needs a group"):
            call()

    assert not any(map(raftq_recorder.enqueued, ("ledger", "handled", "stored", "other")))


def test_limits_of_the_whole_queue_need_no_group():
    post = task(queue="crm", fair=True, max_leased=1, rate_limit=1)

    assert post.using(priority=9).message().group is None


def test_a_next_step_with_a_result_names_its_group():
    post = task(queue="ledger", fair=True, group_by="account")

    with pytest.raises(ValueError, match=r"using\(group=...\).with_result\(\)"):
        post.with_result()
    assert post.using(group="ada").with_result().group == "ada"


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 1},
        {"delay_seconds": 1},
        {"eta": datetime(2100, 1, 1, tzinfo=UTC)},
        {"wait_for": "paid", "delay_seconds": 1},
        {"replace_key": "balance"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_only_a_strict_call_refuses_what_would_change_the_order(options):
    words = f"{next(iter(options))} would change the order"

    with pytest.raises(ValueError, match=words):
        task(**STRICT, group_by="account").using(**options).message("ada")
    with pytest.raises(ValueError, match=words):
        handler(strict_order=True).message(1, group="ada", **options)
    assert task(queue="pages", max_leased_per_group=1, group_by="account").using(**options).message().group == "cash"


def test_the_shared_options_of_many_messages_cannot_change_their_order():
    handle = handler(strict_order=True)

    with pytest.raises(ValueError, match="priority would change the order"):
        handle.enqueue_many([handle.message(1, group="ada")], priority=9)


def test_an_error_callback_cannot_wait_behind_its_own_failure():
    post = task(**STRICT, group_by="account")
    on_failure = post.using(when="failed")

    with pytest.raises(ValueError, match="give the callback another queue or group"):
        post.using(then=on_failure.message("ada")).message("ada")
    assert post.using(then=[post.message("ada"), on_failure.message("bob")]).message("ada").group == "ada"


def test_a_task_that_has_left_the_shared_queue_sends_no_new_job_there():
    post = task(queue=["crm", "raftq.tasks"], rate_limit=5)

    with pytest.raises(ValueError, match="send new jobs to crm"):
        post.using(queue="raftq.tasks").message()
    assert post.using(queue="raftq.tasks").job("1-0-1").queue == "raftq.tasks"


async def test_a_schedule_takes_its_group_from_the_body_or_its_option(client):
    worker = Worker(client)
    hourly = {"interval_seconds": 3_600}
    worker.schedule("by-body", **hourly, body={"account": "ada"})(task(worker, **STRICT, group_by="account"))
    worker.schedule("by-option", **hourly, group="bob")(task(worker, "close", **STRICT))
    worker.schedule("of-handler", **hourly, body=1, group="eve")(handler(worker, "handled", strict_order=True))

    await worker.run(signals=False, until_empty=True)

    schedules = [await client.schedule(name) for name in ("by-body", "by-option", "of-handler")]
    assert [schedule["message"]["group"] for schedule in schedules] == ["ada", "bob", "eve"]
