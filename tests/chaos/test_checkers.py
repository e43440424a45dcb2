"""Each check accepts the history of a correct cluster, and finds the one error that it is for."""

import random
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq.chaos.checkers import Analysis, check, cluster_health
from raftq.chaos.history import AnyLine, Complete, Fault, Final, Invoke, Phase, Run, Sample
from raftq.chaos.history_db import HistoryDb, Topics
from tests.chaos.histories import QUEUES, Held, Model, end, model_at_work, write

many = settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
Wrong = Callable[[Model], None]


def judged(tmp_path: Path, lines: list[AnyLine]) -> Analysis:
    return check(write(tmp_path / "history.jsonl", lines))


def not_valid(judgement: Analysis) -> dict[str, str]:
    return {name: verdict.outcome for name, verdict in judgement.verdicts.items() if verdict.outcome != "valid"}


@pytest.mark.sweep
@many
@given(chance=st.randoms(use_true_random=False), steps=st.integers(0, 120))
def test_the_history_of_a_correct_cluster_passes(tmp_path: Path, chance: random.Random, steps: int) -> None:
    judgement = judged(tmp_path, end(model_at_work(chance, steps)))
    assert not_valid(judgement) == {}, judgement.verdicts
    assert judgement.outcome == "valid"


# Errors, each in a queue of its own


def put(model: Model, *messages: dict[str, Any], queue: str = "own") -> list[Held]:
    """Add an enqueue that was acknowledged."""
    model.operate("enqueue", queue, {"messages": list(messages)}, outcome="ok")
    model.now += 0.1
    return list(model.queues[queue].values())[-len(messages) :]


def lease(model: Model, most: int = 1, queue: str = "own", seconds: float = 10.0) -> list[str]:
    got = model.operate("lease", queue, {"max": most, "lease_seconds": seconds}, outcome="ok")
    model.now += 0.1
    return [message["receipt"] for message in got["messages"]]


def ack(model: Model, receipts: list[str], queue: str = "own") -> None:
    model.operate("ack", queue, {"receipts": receipts}, outcome="ok")
    model.now += 0.1


@pytest.mark.parametrize("first_lease", ["held", "acked", "expired"])
def test_more_leased_messages_than_max_leased_are_found(tmp_path: Path, first_lease: str) -> None:
    model = Model(random.Random(1))
    model.lines[0] = msgspec.structs.replace(model.lines[0], queues=QUEUES | {"own": {"max_leased": 2}})
    put(model, {"key": "x"}, {"key": "y"}, {"key": "z"})
    receipts = lease(model, most=2)
    if first_lease == "acked":
        ack(model, receipts)
    elif first_lease == "expired":
        model.now += 11
    ack(model, lease(model))
    verdict = judged(tmp_path, model.lines).verdicts["max-leased"]
    assert verdict.outcome == ("violated" if first_lease == "held" else "valid"), verdict


def lost(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    del model.queues["own"][held.number]


def lost_after_a_nack(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    model.operate("release", "own", {"receipts": lease(model)}, outcome="ok")
    del model.queues["own"][held.number]


def applied_though_it_was_refused(model: Model) -> None:
    put(model, {"key": "x"})
    answer = model.lines[-1]
    assert isinstance(answer, Complete)
    answer.outcome, answer.got, answer.index = "fail", {}, None


def enqueued_twice(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    model.number += 1
    model.queues["own"][model.number] = Held(held.key, model.number)


def delivered_after_its_ack(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    ack(model, lease(model))
    model.queues["own"][held.number] = held


def leased_to_two(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    lease(model)
    held.receipt = None
    ack(model, lease(model))


def acked_by_a_late_worker(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    late = lease(model, seconds=0.5)
    model.now += 1
    lease(model)
    held.receipt = late[0]
    ack(model, late)


def released_by_a_late_worker(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    late = lease(model, seconds=0.5)
    model.now += 1
    lease(model)
    held.receipt = late[0]
    model.operate("release", "own", {"receipts": late}, outcome="ok")


def fence_that_goes_back(model: Model) -> None:
    put(model, {"key": "x"}, {"key": "y"})
    lease(model)
    model.fence -= 1
    lease(model)


def count_of_deliveries_that_stands_still(model: Model) -> None:
    [held] = put(model, {"key": "x"})
    model.operate("release", "own", {"receipts": lease(model)}, outcome="ok")
    held.deliveries = 0


def overtaken(model: Model) -> None:
    first, _ = put(model, {"key": "x"}, {"key": "y"})
    first.ready_at = model.now + 0.2
    lease(model)
    model.now += 1


def overtaken_by_a_lower_priority(model: Model) -> None:
    _, urgent = put(model, {"key": "x"}, {"key": "y", "priority": 5})
    urgent.ready_at = model.now + 0.2
    lease(model)
    model.now += 1


def two_of_a_group_at_once(model: Model) -> None:
    model.strict = False
    put(model, {"key": "x", "group": "own"}, {"key": "y", "group": "own"}, queue="strict")
    lease(model, most=1000, queue="strict")
    lease(model, most=1000, queue="strict")


def group_acked_out_of_order(model: Model) -> None:
    first, _ = put(model, {"key": "x", "group": "own"}, {"key": "y", "group": "own"}, queue="strict")
    held = model.queues["strict"].pop(first.number)
    ack(model, lease(model, most=1000, queue="strict"), queue="strict")
    model.queues["strict"][held.number] = held


def dedup_id_that_was_forgotten(model: Model) -> None:
    put(model, {"key": "x", "dedup_id": "own"})
    del model.dedup["own"]
    put(model, {"key": "x", "dedup_id": "own"})


def half_of_a_request(model: Model) -> None:
    model.operate("enqueue", "own", {"messages": [{"key": "x"}, {"key": "y"}]}, outcome="unknown")
    del model.queues["own"][model.number]


def index_that_goes_back(model: Model) -> None:
    put(model, {"key": "x"})
    model.index -= 1
    put(model, {"key": "y"})


def read_without_what_was_acknowledged(model: Model) -> None:
    put(model, {"key": "x"})
    model.totals["own"]["enqueued"] -= 1
    model.operate("read", "own", {"what": "stats", "consistency": "linearizable"}, outcome="ok")
    model.totals["own"]["enqueued"] += 1


def stale_read_that_goes_back(model: Model) -> None:
    for total in (3, 2):
        model.totals["own"]["enqueued"] = total
        model.operate("read", "own", {"what": "stats", "consistency": "stale"}, outcome="ok", node="n3")
        model.now += 0.1


def nothing_works_without_a_fault(model: Model) -> None:
    model.now += 25
    put(model, {"key": "x"})


def memory_without_bounds(model: Model) -> None:
    model.lines.append(Sample(at=model.now, node="n1", up=True, rss_bytes=1 << 33))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("wrong", "finds"),
    [
        (lost, "messages"),
        (lost_after_a_nack, "messages"),
        (applied_though_it_was_refused, "messages"),
        (enqueued_twice, "messages"),
        (delivered_after_its_ack, "leases"),
        (leased_to_two, "leases"),
        (acked_by_a_late_worker, "leases"),
        (released_by_a_late_worker, "leases"),
        (fence_that_goes_back, "fences"),
        (count_of_deliveries_that_stands_still, "fences"),
        (overtaken, "order"),
        (overtaken_by_a_lower_priority, "order"),
        (two_of_a_group_at_once, "groups"),
        (group_acked_out_of_order, "groups"),
        (dedup_id_that_was_forgotten, "dedup"),
        (half_of_a_request, "atomic"),
        (index_that_goes_back, "linearizable"),
        (read_without_what_was_acknowledged, "reads"),
        (stale_read_that_goes_back, "reads"),
        (nothing_works_without_a_fault, "availability"),
        (memory_without_bounds, "growth"),
    ],
    ids=lambda value: getattr(value, "__name__", value),
)
@settings(many, max_examples=8)
@given(chance=st.randoms(use_true_random=False), steps=st.integers(0, 60))
def test_each_error_is_found_by_its_check(
    tmp_path: Path, wrong: Wrong, finds: str, chance: random.Random, steps: int
) -> None:
    model = model_at_work(chance, steps)
    wrong(model)
    judgement = judged(tmp_path, end(model))
    assert not_valid(judgement) == {finds: "violated"}, judgement.verdicts
    assert judgement.outcome == "violated"
    assert judgement.verdicts[finds].findings


def test_a_redriven_message_waits_at_the_end_again(tmp_path: Path) -> None:
    """The redriven message has a new number, and no later message may overtake it."""
    model = model_at_work(random.Random(1))
    [held] = put(model, {"key": "x", "priority": 5})
    lease(model)
    del model.queues["own"][held.number]
    put(model, {"key": "y"})
    ack(model, lease(model))
    model.number += 1
    model.queues["own"][model.number] = Held("x", model.number, priority=5)
    assert not_valid(judged(tmp_path, end(model))) == {}


def tell(model: Model, op: str, given: dict[str, Any], got: dict[str, Any]) -> None:
    """Add an operation that the model does not have."""
    model.id += 1
    model.now += 0.1
    model.lines.append(Invoke(at=model.now, id=model.id, client="c", op=op, queue="own", given=given))
    model.now += 0.1
    model.lines.append(Complete(at=model.now, id=model.id, outcome="ok", got=got))


def ticked(tmp_path: Path, *numbers: int) -> dict[str, str]:
    """Add a schedule that reports three ticks, and these messages."""
    model = model_at_work(random.Random(1))
    tell(model, "schedule", {"name": "s", "key": "s"}, {})
    for number in numbers:
        put(model, {"key": "s"})
        receipts = lease(model)
        answer = model.lines[-1]
        assert isinstance(answer, Complete)
        answer.got["messages"][0]["attributes"] = {"schedule": "s", "tick": number}
        ack(model, receipts)
    tell(model, "schedule", {"name": "s"}, {"name": "s", "ticks": 3})
    return not_valid(judged(tmp_path, end(model)))


def test_each_tick_comes_once(tmp_path: Path) -> None:
    assert ticked(tmp_path, 1, 2, 3) == {}
    assert ticked(tmp_path, 1, 2) == {"schedules": "violated"}
    assert ticked(tmp_path, 1, 2, 3, 3) == {"schedules": "violated"}


def followed(tmp_path: Path, *steps: str) -> dict[str, str]:
    """Let these things happen to a batch of one part, and to the message that follows."""
    model = model_at_work(random.Random(1))
    tell(model, "create_batch", {"batch": "b", "key": "after"}, {})
    put(model, {"key": "part", "batch": "b"})
    for step in steps:
        if step == "close":
            tell(model, "close_batch", {"batch": "b"}, {})
        elif step == "follow":
            put(model, {"key": "after", "priority": 1})
            ack(model, lease(model))
        else:
            ack(model, lease(model))
    return not_valid(judged(tmp_path, end(model)))


def test_what_follows_a_batch_comes_once_after_its_parts(tmp_path: Path) -> None:
    assert followed(tmp_path, "close", "ack", "follow") == {}
    assert followed(tmp_path, "ack", "close", "follow") == {}
    assert followed(tmp_path, "ack") == {}
    assert followed(tmp_path, "ack", "follow") == {"batches": "violated"}
    assert followed(tmp_path, "close", "ack") == {"batches": "violated"}
    assert followed(tmp_path, "close", "follow", "ack") == {"batches": "violated"}
    assert followed(tmp_path, "close", "ack", "follow", "follow") == {"batches": "violated"}


def cancelled(tmp_path: Path, *came: str, by: str | None = "", is_part_left: bool = False) -> dict[str, str]:
    """Cancel a batch of one part, and let these messages follow. With `by=None`, the batch was done before."""
    model = model_at_work(random.Random(1))
    callbacks = {"succeeded": "succeeded", "failed": "failed"}
    tell(model, "create_batch", {"batch": "b", "key": "after", "callbacks": callbacks}, {})
    put(model, {"key": "part", "batch": "b"})
    if not is_part_left:
        ack(model, lease(model))
    tell(model, "cancel_batch", {"batch": "b"}, {"cancelled_by": by})
    model.now += 0.1
    if is_part_left:
        ack(model, lease(model))
    for key in came:
        put(model, {"key": key})
        ack(model, lease(model))
    return not_valid(judged(tmp_path, end(model)))


@pytest.mark.sweep
def test_a_cancelled_batch_ends_once_and_without_success(tmp_path: Path) -> None:
    violated = {"cancelled-batches": "violated"}
    assert cancelled(tmp_path, "after", "failed") == {}
    assert cancelled(tmp_path, "after", "succeeded", by=None) == {}
    assert cancelled(tmp_path, "after", "succeeded") == violated
    assert cancelled(tmp_path, "after", "failed", by=None) == violated
    assert cancelled(tmp_path, "after", "failed", "failed") == violated
    assert cancelled(tmp_path, "after") == violated
    assert cancelled(tmp_path, "failed") == {"batches": "violated"}
    assert cancelled(tmp_path, "after", "failed", is_part_left=True) == violated


def failed_fast(tmp_path: Path, *came: str, end_of_part: str = "dead", names: str = "1-0-1") -> str | None:
    """Return the verdict if these messages follow a batch of one part, and its error callback names that id."""
    model = model_at_work(random.Random(1))
    callbacks = {when: f"{when}-b" for when in ("default", "succeeded", "failed")}
    tell(model, "create_batch", {"batch": "b", "dead": "cancel", "key": "after", "callbacks": callbacks}, {})
    put(model, {"key": "part", "batch": "b"})
    tell(model, "close_batch", {"batch": "b"}, {})

    receipts = lease(model)
    if end_of_part == "dead":
        model.lines[-1].got["messages"][0]["dead_letter"] = {"queue": "own", "id": "1-0-1"}
    if end_of_part == "rejected and gone":
        tell(model, "reject", {"receipts": receipts}, {"results": [{"receipt": receipts[0], "status": "done"}]})
    elif end_of_part != "left":
        ack(model, receipts)

    for when in came:
        put(model, {"key": callbacks[when]})
        receipts = lease(model)
        if when == "failed":
            model.lines[-1].got["messages"][0]["attributes"] = {"batch": "b", "batch_failure": f"own {names} rejected"}
        ack(model, receipts)
    model.now += 0.1
    return not_valid(judged(tmp_path, end(model))).get("fail-fast-batches")


@pytest.mark.sweep
def test_a_failed_part_leads_to_one_error_callback_that_names_its_dead_letter(tmp_path: Path) -> None:
    assert failed_fast(tmp_path, "failed") is None
    assert failed_fast(tmp_path, "default", "succeeded", end_of_part="acked") is None

    for came in [], ["failed", "failed"], ["failed", "default"], ["succeeded"]:
        assert failed_fast(tmp_path, *came) == "violated"
    assert failed_fast(tmp_path, "failed", names="1-0-2") == "violated"
    assert failed_fast(tmp_path, "failed", end_of_part="rejected and gone") == "violated"
    assert failed_fast(tmp_path, "failed", end_of_part="acked") == "violated"
    assert failed_fast(tmp_path, "succeeded", end_of_part="acked") == "violated"
    assert failed_fast(tmp_path, "default", "succeeded", end_of_part="left") == "violated"


def chained(tmp_path: Path, *came: str, is_acked: bool = True) -> str | None:
    """Return the verdict if these messages follow a step. One that is not acked has a dead letter that is acked."""
    model = model_at_work(random.Random(1))
    then = [{"queue": "own", "key": when, "when": when} for when in ("succeeded", "failed", "always")]
    put(model, {"key": "step", "then": then})
    receipts = lease(model)
    if not is_acked:
        model.lines[-1].got["messages"][0]["dead_letter"] = {"queue": "own"}
    ack(model, receipts)
    for key in came:
        put(model, {"key": key})
        ack(model, lease(model))
    return not_valid(judged(tmp_path, end(model))).get("chains")


@pytest.mark.sweep
def test_a_chain_sends_the_messages_of_its_outcome_once(tmp_path: Path) -> None:
    assert chained(tmp_path, "succeeded", "always") is None
    assert chained(tmp_path, "failed", "always", is_acked=False) is None
    assert chained(tmp_path, "succeeded", "always", is_acked=False) == "violated"
    assert chained(tmp_path, "failed", "always") == "violated"
    assert chained(tmp_path, "succeeded", "succeeded", "always") == "violated"
    assert chained(tmp_path, "succeeded") == "violated"
    assert chained(tmp_path, "always", is_acked=False) == "violated"


def copied(tmp_path: Path, *written: str) -> dict[str, str]:
    model = model_at_work(random.Random(1))
    for op, digest in zip(("write_file", "read_file"), written, strict=False):
        tell(model, op, {}, {"lines": 3, "sha256": digest})
    return not_valid(judged(tmp_path, end(model)))


def test_a_copy_is_the_file(tmp_path: Path) -> None:
    assert copied(tmp_path, "same", "same") == {}
    assert copied(tmp_path, "same", "other") == {"files": "violated"}
    assert copied(tmp_path, "same") == {"files": "undecided"}


def test_time_with_only_file_operations_is_not_downtime(tmp_path: Path) -> None:
    model = Model(random.Random(1))
    model.phase("faults")
    tell(model, "write_file", {}, {"lines": 3, "sha256": "same"})
    model.now += 60
    tell(model, "read_file", {}, {"lines": 3, "sha256": "same"})
    assert judged(tmp_path, end(model)).verdicts["availability"].outcome == "valid"


@pytest.mark.parametrize(("seconds", "outcome"), [(2, "valid"), (7, "violated")])
def test_a_defect_may_pause_the_other_queues_for_five_seconds(tmp_path: Path, seconds: int, outcome: str) -> None:
    lines: list[AnyLine] = [
        Run(workload="queue", nemeses=["defect"], cluster="local", seconds=30, seed=1, command="again"),
        Phase(at=0, name="faults"),
        Fault(at=0.5, id=1, nemesis="defect", what="a defect", phase="begin"),
    ]
    for number, (client, at) in enumerate([("w0", 1), ("victim", 2), ("w0", 1 + seconds)]):
        lines += [Invoke(at=at, id=number, client=client, op="lease", queue="jobs")]
        lines += [Complete(at=at, id=number, outcome="ok")]
    verdict = judged(tmp_path, lines).verdicts["availability"]
    assert (verdict.outcome, verdict.counts["paused_seconds"]) == (outcome, seconds)


def test_a_published_message_is_in_the_queues_whose_filter_takes_it() -> None:
    topics = Topics()
    topics.subscribe("t", "all", {})
    topics.subscribe("t", "red", {"color": ["red", "pink"]})
    topics.subscribe("t", "many", {"n": [{"numeric": [">=", 5, "<", 9]}]})
    assert list(topics.subscribers("t", {"attributes": {"color": "pink", "n": 5}})) == ["all", "red", "many"]
    assert list(topics.subscribers("t", {"attributes": {"color": "blue", "n": 9}})) == ["all"]
    assert list(topics.subscribers("other", {})) == []


def last_line(lines: list[AnyLine]) -> Final:
    return next(line for line in lines if isinstance(line, Final))


def test_other_tables_on_one_node(tmp_path: Path) -> None:
    lines = end(model_at_work(random.Random(1)))
    last_line(lines).digests["nodes"]["n2"] = "other"
    assert not_valid(judged(tmp_path, lines)) == {"replicas": "violated"}


def test_messages_that_one_node_still_holds(tmp_path: Path) -> None:
    lines = end(model_at_work(random.Random(1)))
    last_line(lines).replicas["n2"]["jobs"] = {"ready": 1, "leased": 0, "delayed": 0}
    assert not_valid(judged(tmp_path, lines)) == {"replicas": "violated"}


def test_a_defect_in_a_log(tmp_path: Path) -> None:
    lines = end(model_at_work(random.Random(1)))
    last_line(lines).errors.append("n1: AssertionError")
    assert not_valid(judged(tmp_path, lines)) == {"logs": "violated"}


def test_a_run_that_broke_off_is_undecided(tmp_path: Path) -> None:
    """The missing messages might still have arrived."""
    lines = end(model_at_work(random.Random(1)))
    drain = next(place for place, line in enumerate(lines) if isinstance(line, Phase) and line.name == "drain")
    judgement = judged(tmp_path, lines[: drain + 1])
    assert not_valid(judgement) == dict.fromkeys(("messages", "atomic", "replicas", "logs"), "undecided")
    assert judgement.outcome == "undecided"


@pytest.mark.parametrize(
    ("column", "early", "late", "outcome"),
    [
        ("rss_bytes", 100 << 20, 400 << 20, "violated"),
        ("rss_bytes", 100 << 20, 140 << 20, "valid"),
        ("descriptors", 60, 300, "violated"),
        ("disk_bytes", 1 << 28, 3 << 28, "violated"),
        ("disk_bytes", 1 << 20, 1 << 27, "valid"),  # a log that is not cut yet
    ],
)
def test_what_grows_for_a_whole_run(tmp_path: Path, column: str, early: int, late: int, outcome: str) -> None:
    """Samples of one node during ten minutes."""
    model = model_at_work(random.Random(1))
    begun = model.now
    for second in range(0, 600, 5):
        measure = early + (late - early) * second // 600
        model.lines.append(Sample(at=begun + second, node="n2", up=True, **{column: measure}))
    with closing(HistoryDb(write(tmp_path / "history.jsonl", model.lines))) as db:
        found = cluster_health.check_growth(db)
    assert found.outcome == outcome, found
