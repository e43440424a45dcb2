"""`raftq why` names incidents that affect only a part of a queue's jobs, for as long as they last."""

from typing import Any
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from raftq.api.history.version_marks import PEER_CALL as STARTS_CALL
from raftq.api.trackers.consumer_records import HANDLERS_CALL
from raftq.queues import commands
from raftq.queues.features import signals
from raftq.queues.views.trackers import failure_shares, observer
from raftq.queues.views.trackers.failure_shares import FailureShares
from raftq.replication.replica import NotLeader
from tests.api.conftest import Client, Serve
from tests.api.diagnosis.helpers import causes_by_type as causes
from tests.api.diagnosis.helpers import peer, post, redacted
from tests.api.observed_machine import restart
from tests.api.token_helpers import bearer

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client(serve: Serve) -> Client:
    client = await serve()
    restart(client)
    return client


async def lease(client: Client, worker: str = "w", version: str = "", path: str = JOBS) -> list[Any]:
    headers = {"Raftq-Worker": worker, "Rq-Application": f"version={version}"}
    return list((await post(client, f"{path}/lease", {"max": 1000}, headers=headers))["messages"])


async def work(client: Client, good: list[str], bad: list[str], version: str = "", path: str = JOBS) -> None:
    """Run jobs of these handlers, and let 10 seconds pass."""
    messages = [{"body": "nack", "attributes": {"kind": kind}, "group": "acme"} for kind in bad]
    messages += [{"body": "ack", "attributes": {"kind": kind}} for kind in good]
    await post(client, f"{path}/messages", {"messages": messages})
    leased: list[Any] = []
    while len(leased) < len(messages):
        leased += await lease(client, version=version, path=path)
    for how, fields in (("nack", {"reason": "no template", "delay_seconds": 86_400}), ("ack", {})):
        if receipts := [message["receipt"] for message in leased if message["body"] == how]:
            await post(client, f"{path}/{how}", {"receipts": receipts, **fields})
    client.replica.later(10)


def tracker(client: Client) -> FailureShares:
    return client.replica.machine._state.component(FailureShares)


@pytest.mark.sweep
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_a_rare_handler_that_always_fails_is_named_with_its_error_and_version(
    client: Client, settings: dict[str, int]
) -> None:
    await client("PUT", JOBS, settings)
    await work(client, ["Reminder"], [], "v1")
    for version in ("v2", "v2", "v2", "v3"):
        await work(client, ["Receipt"] * 50, ["Reminder"] * 2, version)
    cause = (await causes(client))["failing-jobs"]
    assert cause["text"] == (
        'All 8 attempts of `Reminder` in `jobs` have failed since 22:13 UTC, last at 22:14 UTC with "no template". '
        "Most of the failures are in the group `acme`. This began under version `v2`, deployed at 22:13 UTC."
    )
    assert cause["level"] == "look"
    assert (await causes(client, JOBS))["failing-jobs"] == cause
    text = await redacted(client, "failing-jobs")
    assert not any(secret in text for secret in ("Reminder", "acme", "no template"))


async def test_a_share_of_failures_is_reported_without_gaps_until_the_jobs_recover(client: Client) -> None:
    await work(client, ["Mail"] * 20, ["Mail"] * 80)
    for good, bad in ((20, 5), (20, 0), (0, 5), (0, 5), (0, 5), (20, 5)):
        await work(client, ["Mail"] * good, ["Mail"] * bad)
        assert "failing-jobs" in await causes(client)
    for _ in range(4):
        await work(client, ["Mail"] * 30, [])
    assert await causes(client) == {}
    assert not tracker(client).watched


async def test_an_outage_is_one_cause_with_its_handler_and_version(client: Client) -> None:
    for _ in range(3):
        await work(client, [], ["Mail"] * 5, "v2")
    [cause] = (await causes(client)).values()
    assert "The failing handler is `Mail`. This began under version `v2`" in cause["text"]
    client.replica.later(360)
    assert await causes(client) == {}


@pytest.mark.sweep
@pytest.mark.parametrize(("bad", "is_reported"), [(1, False), (15, True)])
async def test_a_sample_of_a_busy_queue_gives_the_same_verdict(client: Client, bad: int, is_reported: bool) -> None:
    with patch.object(failure_shares, "_READS_MAX", 100):
        for _ in range(10):
            await work(client, ["Mail"] * (50 - bad), ["Mail"] * bad)
    assert tracker(client).by_key["default/jobs"].stride > 1
    assert ("sampled attempts" in str(await causes(client))) == is_reported


async def test_a_crash_loop_is_named_across_a_restart_until_its_message_leaves(client: Client) -> None:
    await client.enqueue("huge")
    for worker in "abc":
        assert await causes(client) == {}
        restart(client)
        await lease(client, worker)
        client.replica.later(30)
    [message] = await lease(client)
    cause = (await causes(client))["crash-loop"]
    assert cause["message"] == message["id"]
    assert cause["text"].endswith("its lease has expired 3 times in a row since 22:13 UTC, on 3 workers.")
    assert message["id"] not in await redacted(client, "crash-loop")
    await post(client, f"{JOBS}/ack", {"receipts": [message["receipt"]]})
    assert await causes(client) == {}


async def test_one_killed_worker_is_no_incident(client: Client) -> None:
    await client.enqueue(*range(50))
    await lease(client)
    for _ in range(3):
        client.replica.later(30)
        assert await causes(client) == {}


async def wait(client: Client, name: str) -> None:
    await post(client, f"{JOBS}/messages", {"messages": [{"body": 1, "wait_for": name, "delay_seconds": 5}]})


def signal(client: Client, name: str) -> None:
    client.replica.apply(commands.SendSignal("default/jobs", name, b"true", 3_600_000))


async def test_misspelt_signals_are_named_until_a_job_is_woken(client: Client) -> None:
    for number in range(5):
        await wait(client, f"paid-{number}")
        signal(client, f"payed-{number}")
        client.replica.later(5)
    assert (await causes(client))["timed-out-waits"]["text"] == (
        "5 waits in `jobs` have timed out since 22:13 UTC, and the last 5 new signals have woken no job. "
        "The last wait was for `paid-4`, and the last signal was `payed-4`."
    )
    assert "d-4" not in await redacted(client, "timed-out-waits")
    await wait(client, "payed-4")
    assert await causes(client) == {}


async def test_waits_that_usually_time_out_are_no_incident_even_with_late_signals(client: Client) -> None:
    for number in range(12):
        await wait(client, f"cancel-{number}")
        client.replica.later(5)
        signal(client, f"cancel-{number}")
    assert await causes(client) == {}


async def test_a_signal_store_is_reported_only_if_undelivered_signals_fill_it(client: Client) -> None:
    with patch.object(signals, "STORED_MAX", 5):
        for number in range(4):
            assert await causes(client) == {}
            signal(client, f"paid-{number}")
        client.replica.apply(commands.SendSignal("other/jobs", "paid", b"true", 1000))
        client.node.tokens_required = True
        assert "fill 80 %" in (await causes(client, headers=bearer(client, "read:*")))["signal-store"]["text"]
        assert await causes(client, headers=bearer(client, "read:jobs")) == {}
        client.node.tokens_required = False
        await wait(client, "paid-0")
        assert await causes(client) == {}


@pytest.mark.sweep
async def test_slower_jobs_are_named_until_they_are_fast_again(client: Client) -> None:
    texts = []
    for seconds in [2] * 15 + [12] * 6 + [2] * 3:
        await client.enqueue("call")
        [message] = await lease(client)
        client.replica.later(seconds)
        await post(client, f"{JOBS}/ack", {"receipts": [message["receipt"]]})
        client.replica.later(10)
        texts.append([cause["text"] for cause in (await causes(client)).values()])
    assert texts == [[]] * 20 + [["Since 22:16 UTC, the jobs of `jobs` take about 12 s instead of 2 s."]] * 3 + [[]]


async def test_the_advice_for_a_wait_sends_no_signal(client: Client) -> None:
    await wait(client, "paid-7")
    advice = (await causes(client, JOBS))["all-delayed"]["help"]
    assert advice.split("`")[1::2] == ["raftq jobs waiting --queue jobs"]


async def test_the_advice_for_a_failing_message_knows_the_settings(client: Client) -> None:
    await client("PUT", JOBS, {"max_failures": 7, "dead_letter_queue": "dead"})
    await work(client, [], ["Mail"])
    assert (await causes(client, JOBS))["failing-message"]["help"].endswith("are used up, or after 7 failures.")


async def test_the_numbers_of_queues_and_handlers_are_bounded(client: Client) -> None:
    with patch.object(observer, "QUEUES_MAX", 2):
        for queue in "abc":
            await work(client, [], [f"Kind{number}" for number in range(30)], path=f"/v1/queues/{queue}")
    client.replica.apply(commands.DeleteQueue("default/b"))
    assert list(tracker(client).by_key) == list(tracker(client).watched) == ["default/c"]
    assert len(tracker(client).by_key["default/c"].handlers) == failure_shares.HANDLERS_MAX


async def test_a_bug_in_a_tracker_is_logged_once_and_fails_no_command(client: Client) -> None:
    with capture_logs() as logs, patch.object(failure_shares, "handler_of", side_effect=KeyError("bug")):
        for _ in range(2):
            await work(client, ["Mail"], ["Mail"])
    assert not tracker(client).by_key
    assert [type(line["exc_info"]) for line in logs if line["log_level"] == "error"] == [KeyError]


async def test_one_failure_does_not_revive_a_burst_that_ended_hours_ago(client: Client) -> None:
    await work(client, [], ["Mail"] * 10)
    client.replica.later(10)
    assert "failing-jobs" in await causes(client)
    client.replica.later(5 * 3600)
    await work(client, ["Mail"] * 5, ["Mail"])
    assert await causes(client) == {}


async def test_many_handlers_that_fail_once_do_not_evict_an_incident(client: Client) -> None:
    for _ in range(3):
        await work(client, ["Receipt"], ["Mail"] * 5)
    await work(client, ["Receipt"], [f"Kind{number}" for number in range(50)])
    assert "of `Mail`" in (await causes(client))["failing-jobs"]["text"]


@pytest.mark.sweep
@pytest.mark.parametrize("good", [[], ["Receipt"]])
async def test_causes_quote_no_erased_text(client: Client, good: list[str]) -> None:
    for _ in range(3):
        await work(client, good, ["Mail"] * 5)
    for number in range(5):
        await wait(client, f"paid-acme-{number}")
        signal(client, f"payed-acme-{number}")
        client.replica.later(5)
    messages = (await client("GET", f"{JOBS}/messages?state=any&limit=100")).json["messages"]
    await post(client, f"{JOBS}/messages/delete", {"ids": [message["id"] for message in messages]})
    before = await causes(client)
    client.replica.apply(commands.ForgetArchive("default/jobs"))
    after = await causes(client)
    assert after.keys() == before.keys()
    for text in ("acme", "no template"):
        assert text in str(before)
        assert text not in str(after)


async def test_a_node_that_hangs_delays_an_incident_only_briefly(client: Client) -> None:
    for _ in range(3):
        await work(client, ["Receipt"], ["Mail"] * 5)
    client.replica.members = [peer("n2")]
    with patch.object(client.replica, "call_peer", side_effect=NotLeader(None)) as call_peer:
        assert "failing-jobs" in await causes(client)
    calls = [call.args for call in call_peer.call_args_list]
    assert max(seconds for _, name, _, seconds in calls if name in (HANDLERS_CALL, STARTS_CALL)) < 1


async def recent_failures(client: Client, **options: Any) -> list[tuple[str, int, int]]:
    response = (await client("GET", "/v1/causes", **options)).json
    assert response["causes"] == []
    return [(item["queue"], item["failed"], item["attempts"]) for item in response.get("recent_failures", [])]


@pytest.mark.parametrize("settings", [{}, {"partitions": 2}])
async def test_failures_below_a_cause_are_counted_while_they_are_recent(client: Client, settings: Any) -> None:
    await client("PUT", JOBS, settings)
    await work(client, [], ["Mail"])
    await work(client, ["Mail"] * 30, [])
    await work(client, [], ["Mail"], path="/v1/queues/rare")
    assert await recent_failures(client) == [("rare", 1, 1), ("jobs", 1, 31)]
    client.replica.later(120)
    assert await recent_failures(client) == [("rare", 1, 1)]
    client.replica.later(240)
    assert await recent_failures(client) == []


async def test_failures_below_a_cause_respect_namespaces_tokens_and_muting(client: Client) -> None:
    for queue in "abc":
        await work(client, [], ["Mail"], path=f"/v1/queues/{queue}")
    await client("PUT", "/v1/queues/c/muted", {"types": ["failing-jobs"]})
    assert await recent_failures(client) == [("a", 1, 1), ("b", 1, 1)]
    assert await recent_failures(client, headers={"Raftq-Namespace": "other"}) == []
    client.node.tokens_required = True
    assert await recent_failures(client, headers=bearer(client, "produce:b")) == [("b", 1, 1)]
