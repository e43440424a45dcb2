"""The properties that every scenario must have, whatever its rows are."""

import asyncio
from typing import Any

from msgspec import structs

from raftq import AsyncClient, NotFound, Refused, Worker
from raftq.client.errors import failure_text
from raftq.testing import Recorder
from raftq.worker.enqueuing import shared_reads
from tests.pairs.events import LATE
from tests.pairs.program import CODEC, SECRET, URL_SECRET, fingerprint
from tests.pairs.scenario import Scenario
from tests.pairs.sending import SEND

#: The prefixes of the attributes that raftq may add to a message.
ADDED_ATTRIBUTES = "kind", "raftq_", "replay_of", "batch", "schedule", "tick_at_ms", "AWS."
SQS_ATTRIBUTES_MAX = 10


def expect(what: str, found: Any, wanted: Any) -> None:
    assert found == wanted, f"{what}: {found!s:.300}, expected {wanted!s:.300}"


def check_refusal(scenario: Scenario) -> None:
    """The call that sends raises an error, and has changed nothing."""
    before = scenario.contents()
    try:
        scenario.send(list(range(LATE)))
    except Refused, TypeError, ValueError:
        expect("after the refusal", scenario.contents(), before)
    else:
        raise AssertionError("the unsupported combination was not refused")


def check_delivery(scenario: Scenario) -> None:
    """The right handler has got exactly what was sent, once, and nothing else has changed."""
    numbers = {fingerprint(scenario.body(n)): n for n in scenario.sent}
    calls = [(numbers.get(call["body"], call["body"]), call) for call in scenario.calls("job")]
    handled = [n for n, _ in calls]
    _check_messages(scenario, handled)
    for n, call in calls:
        _check_metadata(scenario, n, call)
        _check_checkpoint(scenario, call)
        _check_unset_fields(scenario, call)
        _check_log(scenario, call)
    follow_ups = {"follow-up": len(handled), "batch part": 1}.get(scenario.rows["option"], 0)
    expect("follow-up messages", scenario.calls("after"), [SECRET] * follow_ups)
    if scenario.rows["option"] == "error callback":
        _check_error_callbacks(scenario)
    if scenario.options(0).keys() & {"delay_seconds", "eta"}:
        expect("messages that kept their delay", scenario.delayed, len(scenario.sent))
    _check_group_order(scenario, handled)
    _check_chains(scenario, handled)
    if scenario.rows["kinds"] == "named task":
        _check_names(scenario, handled)
    if not Recorder.running:
        _check_cluster(scenario)


def _check_messages(scenario: Scenario, handled: list[Any]) -> None:
    """Any one message of a dedup id is handled, and the last message of a replace key."""
    has_window = scenario.rows["queue"] != "no dedup window"
    # The id of a unique job never leaves a copy out, so both jobs run if a producer takes the id before the repair.
    is_repaired = scenario.rows["event"].endswith(("undo", "restore"))
    takes_id_first = is_repaired and scenario.rows["meanwhile"] == "producer"
    jobs, survivors = {}, {}
    for n in scenario.sent:
        options = scenario.options(n)
        is_remembered = not (n == LATE and takes_id_first) if "dedup_until" in options else has_window
        jobs[n] = options.get("dedup_id", n) if is_remembered else n
        survivors[options.get("replace_key", jobs[n])] = jobs[n]
    expect("handled", sorted([jobs.get(n, n) for n in handled], key=str), sorted(survivors.values(), key=str))


def _check_metadata(scenario: Scenario, number: int, call: dict[str, Any]) -> None:
    """A call has only the fields that its kind of handler can see."""
    sent = {"attributes": {}, "group": None, "priority": 0} | scenario.options(number)
    if "attributes" in call:
        own = {name: value for name, value in call["attributes"].items() if not name.startswith(ADDED_ATTRIBUTES)}
        expect("attributes", own, sent["attributes"])
        if scenario.rows["send"] in ("SQS", "SNS"):
            names = [name for name in call["attributes"] if not name.startswith("AWS.")]  # SQS clients never see these
            assert len(names) <= SQS_ATTRIBUTES_MAX, f"too many attributes: {names}"
    if "signal" in call:
        expect("signal", call["signal"], [sent["wait_for"], SECRET] if "wait_for" in sent else None)
    for field in call.keys() & {"group", "priority"}:
        expect(field, call[field], sent[field])


def _check_checkpoint(scenario: Scenario, call: dict[str, Any]) -> None:
    """A job that has failed before gets its saved result, unless a replay has copied it."""
    rows = scenario.rows
    is_copy = rows["failure"] == "event hits dead letters" and "replay" in rows["event"]
    if rows["checkpoint"] != "none" and "kept_key" in call:
        expect("the checkpoint was kept", call["kept_key"], not is_copy)


def _check_log(scenario: Scenario, call: dict[str, Any]) -> None:
    """The job's story has the line of its last attempt, which a codec has encoded."""
    rows = scenario.rows
    if "logged_as" not in call:
        return
    keeps_log = rows["log"] == "kept" and rows["handler"] not in ("bulk", "Recorder")
    expect("the job keeps its log", bool(call["logged_as"]), keeps_log)
    if keeps_log:
        message_id, delivery = call["logged_as"]
        last = scenario.root.story(message_id, logs=True).logs[-1]
        expect("the last log", (last.id, last.delivery), (message_id, delivery))
        expect("the log is plain text", last.log == f"{SECRET}\n", not CODEC[rows["codec"]].handler)


def _check_unset_fields(scenario: Scenario, call: dict[str, Any]) -> None:
    """An unset field stays unset, unless the model has travelled as a result or as the sender's own JSON.

    For a handler, that holds only if its value is None.
    """
    rows = scenario.rows
    knows_reader = SEND[rows["send"]].knows_handler and rows["send"] != "chain result"
    if knows_reader and rows["body"] == "pydantic":
        expect("set fields", call["set_fields"], ["lines", "note"] if scenario.is_task else ["lines", "note", "paid"])


def _check_error_callbacks(scenario: Scenario) -> None:
    """Each rejected job is named once. A purge or a deletion sends no callback."""
    named = {failed and tuple(failed) for failed in scenario.calls("error")}
    is_replay = scenario.rows["event"].endswith("replay")
    were_replayed = is_replay and scenario.rows["failure"] in ("redrive", "retry_on", "edit", "full dead letters")
    ids = scenario.rejected_ids
    if were_replayed:  # a replay does not copy error callbacks, so only a late message still has one
        has_late_message = LATE in scenario.sent
        ids = [failed[1] for failed in named if failed and failed[1] in ids][:1] if has_late_message else []
    expect(
        "failed jobs",
        named,
        {(scenario.queue, each, f"rejected: {failure_text(scenario.final_error())}") for each in ids},
    )


def _check_chains(scenario: Scenario, handled: list[int]) -> None:
    """No chain reads as unfinished at the end, or as done unless its job has run. With all outcomes, each is done."""
    rows = scenario.rows
    is_kept = rows["queue"] == "results" and rows["option"] != "follow-up"
    is_undisturbed = rows["event"] == rows["failure"] == "none"
    for n, first_id in scenario.chains.items():
        try:
            state = scenario.producer.job(scenario.first_queue, first_id, chain=True).state
        except NotFound:
            state = "unknown"
        allowed = {"acked"} if is_kept and is_undisturbed else {"acked", "dead", "unknown"}
        assert state in allowed, f"the chain of message {n} is {state}"
        assert state != "acked" or n in handled, f"the chain of message {n} is done, but its job has not run"


def _check_names(scenario: Scenario, handled: list[int]) -> None:
    """No external id reads as unfinished at the end, or as done unless its job has run. With outcomes, each is done."""
    rows = scenario.rows
    is_kept = rows["queue"] == "results" and rows["send"] != "declared schedule"
    is_undisturbed = rows["event"] == rows["failure"] == "none"
    ids = []
    states = {}
    for n in scenario.sent:
        try:
            job = scenario.job.task.job_by_external_id(f"row {n}")
            ids.append(job.id)
            state = scenario.root.job(job.queue, job.id).state
        except NotFound:
            state = "unknown"
        has_run = n in handled or "dedup_id" in scenario.options(n)
        allowed = {"acked"} if is_kept and is_undisturbed and has_run else {"acked", "dead", "unknown"}
        assert state in allowed, f"the external id of message {n} is {state}"
        assert state != "acked" or has_run, f"the external id of message {n} is done, but its job has not run"
        if state != "unknown":
            states[f"row {n}"] = state

    scenario.await_(_check_statuses(scenario, states))
    scenario.await_(_check_gathered_results(scenario, ids[:1] + ids[-1:]))


async def _check_statuses(scenario: Scenario, states: dict[str, str]) -> None:
    """The lists by external id and by id agree with the single reads."""

    async def any_task() -> Any: ...

    async with AsyncClient(**scenario.handler_arguments) as client:
        reader = Worker(client).task(name=scenario.job.task.name, queue=scenario.queue, result_seconds=60)(any_task)
        statuses = await reader.astatuses(external_ids=[f"row {n}" for n in scenario.sent])
        listed = await client.jobs(scenario.queue, [job.id for job in statuses.values()])
    expect("statuses", {name: job.state for name, job in statuses.items()}, states)
    expect("listed jobs", listed, [structs.replace(job, attributes={}) for job in statuses.values()])


async def _check_gathered_results(scenario: Scenario, ids: list[str]) -> None:
    """Calls of `aresult` that share their first read end as each does alone."""

    async def any_task() -> Any: ...

    async def outcome(message_id: str) -> Any:
        try:
            return await reader.job(message_id).aresult()
        except Exception as error:
            return repr(error)

    async with AsyncClient(**scenario.handler_arguments) as client:
        reader = Worker(client).task(queue=scenario.queue, result_seconds=60)(any_task)
        alone = [await outcome(each) for each in ids]
        gathered = await asyncio.gather(*map(outcome, ids * shared_reads.CALLS_MIN))
    expect("gathered results", gathered, alone * shared_reads.CALLS_MIN)


def _check_group_order(scenario: Scenario, handled: list[int]) -> None:
    options = scenario.options(0)
    # A message with a delay has no position in its group.
    if scenario.settings.get("max_leased_per_group") and "group" in options and not scenario.delayed:
        for parity in (0, 1):
            group = [n for n in handled if n % 2 == parity and n != LATE]
            expect("order of a group", group, sorted(group))


def _check_cluster(scenario: Scenario) -> None:
    if "expires_seconds" in scenario.options(0):
        expect("messages that kept their expiry", scenario.expiring, len(scenario.sent))
    before, now = scenario.settings, scenario.root.queue_settings(scenario.queue)
    adopted = {name for name, value in scenario.declared.items() if now[name] == value}
    changed = [name for name in before.keys() - {"pause"} - adopted if now[name] != before[name]]
    expect("settings", {name: now[name] for name in changed}, {name: before[name] for name in changed})
    expect("messages left over", {name: depth for name, depth in scenario.contents().items() if depth}, {})
    if scenario.rows["failure"] != "none":
        assert URL_SECRET not in repr(scenario.root.archived(scenario.queue)), "a failure has the secret of a URL"
    codecs = CODEC[scenario.rows["codec"]]
    if codecs.handler and (codecs.sender or SEND[scenario.rows["send"]].knows_handler):
        for queue in scenario.queue, scenario.after_queue:
            assert SECRET not in repr(scenario.root.archived(queue)), f"{queue} has stored plain text"
