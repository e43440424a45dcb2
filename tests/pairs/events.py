"""The tables of what happens to messages between their enqueue and their handler."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import make_dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

import pytest
import tomlkit

from raftq import DeadLetter, Enqueue, Grant, Message, NewMessage, NextMessage, Refused, Worker
from raftq.cli.check.scan import check_workers
from raftq.node.local.polling import wait_until
from raftq.worker.failures import queue_setup, unfit_jobs
from raftq.worker.jobs.isolation import record_lone_attempt
from tests.pairs import waiting_poll
from tests.pairs.broken_worker import prove_a_worker_broken
from tests.pairs.program import NEVER_SECONDS, SECRET
from tests.pairs.services import WAIT_SECONDS
from tests.pairs.timeouts import stall_under_a_lock

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario

#: The number of the message that a producer sends during or after the event.
LATE = 6


def nothing(scenario: Scenario, queue: str) -> None:
    pass


class Steps(NamedTuple):
    """Each step gets the queue that holds the messages."""

    first: Callable[[Scenario, str], object] = nothing
    second: Callable[[Scenario, str], object] = nothing


def fail_and_ask_why(scenario: Scenario, queue: str) -> None:
    """`raftq why` must not pass over failed attempts, even if their retries have succeeded."""
    scenario.work("fail")
    if scenario.rows["handler"] != "Recorder" and (nacked := scenario.root.stats(queue)["totals"]["nacked"]):
        report = scenario.root.read(f"/v1/queues/{queue}/causes", dict)
        counted = sum(each["failed"] for each in report.get("recent_failures", []))
        assert report["causes"] or counted >= nacked, f"{nacked} attempts have failed, and the report is {report}"


def hold_group(scenario: Scenario, queue: str) -> None:
    scenario.admin.pause(queue, group=scenario.options(0)["group"])


def resume_held_group(scenario: Scenario, queue: str) -> None:
    """The pause has come through the event."""
    group = scenario.options(0)["group"]
    partitions = [f"{queue}.{index}" for index in range(scenario.settings["partitions"] or 0)] or [queue]
    paused = {each.group for partition in partitions for each in scenario.root.groups(partition) if each.pause}
    assert paused == {group}, f"the paused groups are {paused}"
    scenario.admin.resume(queue, group=group)


def reject(scenario: Scenario, queue: str) -> None:
    if scenario.settings.get("strict_order") and "group" in scenario.options(0):
        _reject_until_stopped(scenario)
    else:
        scenario.work("reject")
    scenario.rejected_ids += [origin.id for origin in _origins(scenario)]


def _reject_until_stopped(scenario: Scenario) -> None:
    """The queue stays full, so the worker exits when each group has stopped. Only their first jobs may have failed."""

    async def until_stopped(*_: object) -> None:
        while not all(group.pause for group in await asyncio.to_thread(scenario.root.groups, scenario.queue)):
            await asyncio.sleep(0.02)

    with mock.patch("raftq.worker.running.run_loop._wait_empty", until_stopped):
        scenario.work("reject")
    dead, groups = scenario.depth(scenario.dead), scenario.root.groups(scenario.queue)
    assert dead == len(groups), f"{dead} dead letters for {groups}"


def _origins(scenario: Scenario) -> list[DeadLetter]:
    letters = scenario.receiver.peek(scenario.dead).messages if scenario.depth(scenario.dead) else []
    return [letter.dead_letter for letter in letters if letter.dead_letter]


def redrive(scenario: Scenario, queue: str) -> None:
    for origin in _origins(scenario):
        assert "tests/pairs/program.py" in (origin.traceback or ""), f"the traceback is lost: {origin}"
        assert "Caused by KeyError" in (origin.traceback or ""), f"the cause is lost: {origin}"
    flags = []
    if queue == scenario.dead and scenario.rows["event"] == "ack + replay":  # a replayed message has no origin
        flags = ["--to", f"{scenario.queue}.0" if scenario.settings["partitions"] else scenario.queue]
    if scenario.depth(scenario.dead):
        scenario.count(scenario.queue, lambda: scenario.command("queues", "redrive", scenario.dead, *flags)["moved"])


def reject_and_redrive(scenario: Scenario, queue: str) -> None:
    reject(scenario, queue)
    redrive(scenario, queue)


def fill_dead_letters_and_redrive(scenario: Scenario, queue: str) -> None:
    """A producer is refused, and the redrive is not."""
    reject(scenario, queue)
    if not scenario.depth(scenario.dead):
        return

    limit = scenario.root.queue_settings(scenario.dead)["max_bytes"]
    scenario.admin.change_queue(scenario.dead, {"max_bytes": 1})
    count = scenario.root.queue_settings(scenario.queue)["partitions"]  # only those that have dead letters refuse
    names = [f"{scenario.queue}.{index}" for index in range(count or 0)] or [scenario.queue]
    with pytest.raises(Refused, match=f"its dead letters in {scenario.dead}"):
        scenario.admin.transact([Enqueue(name, [NewMessage(body="refused")]) for name in names])
    redrive(scenario, queue)
    scenario.admin.change_queue(scenario.dead, {"max_bytes": limit})


def reject_find_and_redrive(scenario: Scenario, queue: str) -> None:
    """The handler raises an exception that its `retry_on` does not list."""
    reject(scenario, queue)
    client = scenario.receiver
    ids = [letter.id for letter in client.find(scenario.dead)] if scenario.depth(scenario.dead) else []
    scenario.count(scenario.queue, lambda: len(client.redrive_messages(scenario.dead, ids)))


def edit_all(scenario: Scenario, queue: str) -> None:
    """Send each message of the queue again, in order, with its own body as the edit."""
    client, count = scenario.receiver, scenario.root.queue_settings(queue)["partitions"]
    for name in [f"{queue}.{index}" for index in range(count or 0)] or [queue]:
        for message in client.peek(name, state="any").messages:
            # The largest body of SQS is too large as JSON, with its quotes. It can stay while something else is edited.
            is_too_large = isinstance(message.body, str) and len(message.body) == 2**20
            edit = {"priority": message.priority} if is_too_large else {"body": message.body}
            client.edit_message(name, message.id, reorder=True, **edit)


def reject_and_edit(scenario: Scenario, queue: str) -> None:
    reject(scenario, queue)
    if scenario.depth(scenario.dead):
        edit_all(scenario, scenario.dead)


def compare_holds_with_lease(scenario: Scenario, queue: str) -> None:
    """A lease delivers no message whose history names a hold, and leaves no other message behind."""
    root, count = scenario.root, scenario.root.queue_settings(queue)["partitions"]
    if scenario.rows["option"] not in ("delay", "eta", "signal"):  # a short delay could end between two requests
        wait_until(lambda: not root.stats(queue)["delayed"], WAIT_SECONDS, "no message is delayed")
    for name in [f"{queue}.{index}" for index in range(count or 0)] or [queue]:
        ids = {message.id for message in root.peek(name, state="any", limit=100).messages}
        free = {each for each in ids if not root.story(each).holds}
        leased = root.lease(name, max=100, lease_seconds=NEVER_SECONDS)
        delivered = {message.id for message in leased}
        assert delivered <= free, f"delivered despite a hold: {delivered - free}"
        for each in free - delivered:
            assert [hold.type for hold in root.story(each).holds] == ["lease-limit"], f"{each} was not delivered"
        if leased:
            root.release(name, [message.receipt for message in leased])


def run_alone_after_crash(scenario: Scenario, queue: str) -> None:
    """Let leases expire, as after a crash. The next attempt is the last, so the worker must record it and run alone."""
    expired, verdicts = [], []

    def crash() -> None:
        expired.extend(scenario.admin.lease(queue, max=2, lease_seconds=0.1, wait_seconds=20))
        wait_until(lambda: not scenario.root.stats(queue)["leased"], WAIT_SECONDS, "the leases expire")

    async def record(*arguments: Any) -> str:
        verdicts.append(await record_lone_attempt(*arguments))
        return verdicts[-1]

    if scenario.depth(queue):
        scenario.admin.change_queue(queue, {"max_failures": 2})
        with mock.patch("raftq.worker.jobs.isolation.record_lone_attempt", record):
            scenario.work(before_start=crash)
        assert verdicts.count("run") == len(expired) > 0, f"{len(expired)} leases expired, and led to {verdicts}"
        scenario.admin.change_queue(queue, {"max_failures": scenario.settings["max_failures"]})


def interrupt_and_release(scenario: Scenario, queue: str) -> None:
    """A shutdown first interrupts a job in a process, which must clean up, and then count as never attempted."""
    worker = scenario.worker

    def stop_during_job() -> None:
        wait_until((scenario.folder / "began").exists, WAIT_SECONDS, "a job begins")
        worker.stop()

    if scenario.rows["handler"] == "process" and scenario.depth(queue):
        with (
            mock.patch.multiple(worker, grace_seconds=0, cleanup_seconds=WAIT_SECONDS),
            ThreadPoolExecutor() as threads,
        ):
            scenario.work("hang", before_start=lambda: threads.submit(stop_during_job))
        assert (scenario.folder / "cleaned").exists()
    scenario.work("release")


def leave_to_this_release(scenario: Scenario, queue: str) -> None:
    """An older release refuses the jobs, with a delay that outlasts the scenario. The worker must get them at once."""

    async def refuse() -> None:
        with mock.patch.object(unfit_jobs, "DELAY_SECONDS_MIN", unfit_jobs.DELAY_SECONDS_MAX):
            async with scenario.clients[1].queue(queue).consume(prefetch=0) as consumer:
                delivery = await anext(consumer)
                await delivery.release(delay_seconds=await unfit_jobs.next_delay_seconds(delivery, "older", SECRET))
        text = scenario.root.story(delivery.id).holds[0].text
        assert "another release" in text, text
        assert (SECRET in text) == (scenario.handler_arguments["codec"] is None), text

    if scenario.depth(queue):
        scenario.work(before_start=lambda: scenario.await_(refuse()))


def refuse_body_in_older_release(scenario: Scenario, queue: str) -> None:
    """The handler of an older release cannot read the bodies. None may become a dead letter, or wait for its delay."""
    older, refused = Worker(scenario.clients[1], app_version="older"), []
    body_type = make_dataclass(getattr(scenario.body_type, "__name__", "Body"), [("removed_field", int)])

    async def job(body: body_type) -> None:
        raise AssertionError(f"the older release has read {body}")

    async def stop_after(delivery: Any, *arguments: Any, real: Any = unfit_jobs.next_delay_seconds) -> float | None:
        if not refused:  # a second stop would cancel the release
            older.stop()
        refused.append(delivery.id)
        return await real(delivery, *arguments)

    def refuse() -> None:
        older.handler(queue, concurrency=1, prefetch=0)(job)
        # A message waits only if it expires well after the wait.
        times = {"DELAY_SECONDS_MIN": unfit_jobs.DELAY_SECONDS_MAX, "WAIT_SECONDS": 1.0}
        with mock.patch.multiple(unfit_jobs, **times, next_delay_seconds=stop_after):
            scenario.await_(asyncio.wait_for(older.run(signals=False), WAIT_SECONDS))
        story = scenario.root.story(refused[0])
        assert any("another release" in hold.text for hold in story.holds), story

    if scenario.depth(queue):
        scenario.work(before_start=refuse)


def raise_limit(scenario: Scenario, queue: str, retries: int = 70) -> None:
    """A worker raises `max_failures`, whatever has happened to the queue, unless it was defined with a value."""
    client = scenario.clients[1]
    scenario.await_(queue_setup.ensure_dead_letter_queue(client, scenario.queue, scenario.dead, retries))
    if scenario.rows["queue"] != "timed":
        scenario.settings["max_failures"] = retries + 2
    assert scenario.root.queue_settings(scenario.queue)["max_failures"] == scenario.settings["max_failures"]


def purge(scenario: Scenario, queue: str) -> None:
    scenario.count(queue, lambda: -scenario.admin.purge_queue(queue))


def delete(scenario: Scenario, queue: str) -> None:
    scenario.admin.delete_queue(queue)


def delete_with_id(scenario: Scenario, queue: str) -> None:
    """Each call is an attempt of the same request."""
    with mock.patch("raftq.client.connection.api_request.unique_id", return_value=scenario.name):
        delete(scenario, queue)


def undo_and_retry_deletion(scenario: Scenario, queue: str) -> None:
    if queue == scenario.queue and scenario.depth(queue):  # the old retention could remove the producer's new messages
        scenario.settings["retention_seconds"] = None
    undo(scenario, queue)
    before = scenario.contents()
    delete_with_id(scenario, queue)
    assert scenario.contents() == before, "the retry of the deletion has changed the queues"


def undo(scenario: Scenario, queue: str) -> None:
    before, spare = scenario.contents(), scenario.spare_queue
    try:
        scenario.count(queue, lambda: scenario.admin.undelete_queue(queue, with_parts=True).enqueued)
    except Refused as error:
        # A program has created the queue again, and the old order or partitions cannot be added to it.
        if "--to" not in str(error) or not scenario.has_fixed_settings:
            raise
        assert scenario.contents() == before, "the refused undo has changed the queues"
        scenario.count(spare, lambda: scenario.admin.undelete_queue(queue, to=spare, with_parts=True).enqueued)
        move(scenario, queue, spare)
        delete(scenario, queue)
        move(scenario, spare, queue)


def ack(scenario: Scenario, queue: str) -> None:
    if queue == scenario.dead:
        while scenario.depth(queue):
            leased = scenario.admin.lease(queue, max=10)
            scenario.admin.ack(queue, [message.receipt for message in leased])
    else:
        scenario.work()
        scenario.forget_calls("job")


def replay(scenario: Scenario, queue: str) -> None:
    scenario.count(queue, lambda: scenario.admin.replay_archived(queue).enqueued)

    other_selection = partial(scenario.admin.replay_archived, queue, until=timedelta(0))
    if other_selection(dry_run=True).repeated:
        with pytest.raises(Refused, match="could run twice"):
            other_selection()
    assert not other_selection(repeated="skip").enqueued, "a second replay has repeated jobs"


def move(scenario: Scenario, queue: str, to: str, *flags: str) -> None:
    scenario.count(to, lambda: scenario.command("move", queue, "--to", to, *flags)["moved"])


def back_up_and(step: Callable[[Scenario, str], None]) -> Callable[[Scenario, str], None]:
    def steps(scenario: Scenario, queue: str) -> None:
        scenario.back_up(scenario.folder / "backup")
        step(scenario, queue)

    return steps


def restore(scenario: Scenario, queue: str) -> None:
    adds = scenario.exists(queue)
    is_new = adds and queue == scenario.queue and scenario.rows["event"] == "delete + restore"
    if is_new:
        # A program has created the queue again, and `--add` keeps the settings of an existing queue.
        scenario.settings = scenario.admin.change_queue(queue, {"dead_letter_queue": scenario.dead})
    words = ["restore", str(scenario.folder / "backup"), "--queue", queue, *(["--add"] if adds else [])]
    scenario.count(queue, lambda: scenario.command(*words)["messages"])


def restore_and_undo(scenario: Scenario, queue: str) -> None:
    """The undo recognizes each message that the restore has brought back."""
    restore(scenario, queue)
    undone = scenario.admin.undelete_queue(queue, with_parts=True)
    assert (undone.enqueued, undone.skipped) == (0, undone.purge.messages), undone


def export_and_apply(scenario: Scenario, queue: str) -> None:
    """Change a harmless setting of every queue through an exported file, and change it back."""
    token = scenario.token
    if scenario.access.is_narrow:  # lists need a grant on a prefix, which the token of the programs lacks
        grants = [Grant(scope=scope, names=f"{scenario.name}*") for scope in ("admin", "produce")]
        token = scenario.root.create_token(scenario.name, grants, namespace=scenario.access.token).token
    with mock.patch.object(scenario, "token", token):
        _change_through_file(scenario)


def _change_through_file(scenario: Scenario) -> None:
    file = scenario.folder / "queues.toml"
    content = scenario.command("export", "--name", "pairs", "--prefix", scenario.name)
    unlimited = [settings for settings in content.get("queues", {}).values() if "max_bytes" not in settings]
    for value in "1GB", "default":
        for settings in unlimited:
            settings["max_bytes"] = value
        file.write_text(tomlkit.dumps(content))
        assert len(scenario.command("apply", str(file), "--yes")["changes"]) == len(unlimited)


def send_late(scenario: Scenario, queue: str) -> None:
    scenario.send([LATE])


def check(scenario: Scenario, queue: str) -> None:
    """`raftq check` must read every waiting message, find no fault in them, and change nothing."""
    worker, before = scenario.worker, scenario.contents()
    if scenario.rows["send"].startswith("Django task"):
        from tests.pairs import django_project

        worker = django_project.task_worker(scenario)
    [report] = scenario.await_(check_workers({"worker": worker}, queues=[scenario.queue]))
    faults = [finding for finding in report.findings if finding.level in ("error", "warning")]
    sees_schedules = not scenario.access.is_narrow  # listing them needs a grant on `*`
    if scenario.rows["send"] == "declared schedule" and sees_schedules:  # other releases of the worker have declared it
        [undeclared] = [finding for finding in faults if "does not declare it" in finding.text]
        faults.remove(undeclared)
    assert not faults, faults
    assert report.checked.get("waiting", 0) + report.checked.get("failed", 0) == scenario.depth(scenario.queue)
    assert scenario.contents() == before, "the check has changed the queues"


def cancel_batch(scenario: Scenario, queue: str) -> None:
    """Add a batch behind the scenario's messages, and cancel it. No handler may get a part or a follow-up."""
    then = [scenario.after.message("cancelled", when="succeeded"), scenario.after.message("cancelled")]
    batch = scenario.receiver.batch(f"{scenario.name}-batch-cancelled", then=then)
    batch.create()
    parts = 1 if scenario.rows["queue"] == "limited" else 4
    for number in range(parts):
        part = NewMessage(body=number, batch=batch.name, group=scenario.options(number).get("group"))
        scenario.receiver.enqueue(scenario.queue, [part])
    state = batch.cancel()
    assert (state.state, state.cancelled, state.is_cancelled) == ("done", parts, True), state


def leave_batch_open(scenario: Scenario, queue: str) -> None:
    """Let a batch fail. Only its error callback may arrive, which is delayed, so that no handler gets it."""
    if scenario.rows["handler"] == "Recorder":  # its clock stands still until the scenario's jobs run
        return

    client, group = scenario.receiver, scenario.options(0).get("group")
    callback = NextMessage(queue=scenario.queue, body="failed", when="failed", group=group, delay_seconds=NEVER_SECONDS)
    then = [scenario.after.message("never closed"), callback]
    batch = client.batch(f"{scenario.name}-batch-open", then=then, open_seconds=0.01)
    batch.create()
    assert batch.wait(WAIT_SECONDS).state == "failed"

    delayed = client.find(scenario.queue, state="delayed")
    [sent] = [message for message in delayed if message.attributes.get("batch") == batch.name]
    assert sent.body == "failed"
    assert client.cancel_message(scenario.queue, sent.id)


def fail_batch_fast(scenario: Scenario, queue: str) -> None:
    """Reject a part in a similar queue. No handler may get its batch's parts behind the scenario's messages."""
    if scenario.rows["handler"] == "Recorder":  # only its handlers can fail
        return

    client, group = scenario.receiver, scenario.options(0).get("group")
    similar = _define_similar_queue(scenario)
    then = [scenario.after.message("failed fast"), NextMessage(queue=similar, body="failed", when="failed")]
    with client.batch(f"{scenario.name}-batch-fast", then=then, dead="cancel") as batch:
        client.enqueue(scenario.queue, [NewMessage(body="cancelled", batch=batch.name, group=group)])
        client.enqueue(similar, [NewMessage(body="fails", batch=batch.name, group=group)])

    [part] = client.lease(similar, wait_seconds=WAIT_SECONDS)
    client.reject(similar, [part.receipt], reason=SECRET)
    state = batch.wait(WAIT_SECONDS)
    failure = similar, part.id, f"rejected: {SECRET}"
    assert (state.state, state.lost, state.cancelled) == ("done", 1, 1), state
    assert tuple(dict(state.failed_part).values()) == failure, state

    with closing(client.queue(similar).consume(prefetch=0)) as consumer, next(consumer) as callback:
        assert callback.failed == failure, callback.failed
    assert scenario.depth(f"{similar}.dead") == 1
    for name in similar, f"{similar}.dead":
        scenario.root.delete_queue(name)


def _define_similar_queue(scenario: Scenario) -> str:
    name = f"{scenario.name}-running"
    shape = {key: scenario.settings[key] for key in ("partitions", "max_leased_per_group", "strict_order", "fair")}
    scenario.receiver.define_queue(name, shape)
    return name


def watch_and_cancel(scenario: Scenario, queue: str) -> None:
    """Add jobs behind the scenario's messages, watch them, and cancel them through the handler, which must get none."""

    async def cancel_in_loop(message_id: str) -> bool:
        return await scenario.job.cancel(message_id)

    for is_async in False, True:
        message = NewMessage(body="cancelled", group=scenario.options(0).get("group"))
        [enqueued] = scenario.receiver.enqueue(scenario.queue, [message]).messages
        if scenario.is_watched:
            watch = scenario.job.watch(enqueued.id, poll_seconds=0.05)
            job = scenario.await_(anext(watch)) if is_async else next(watch)
            states = ("ready", "delayed") if scenario.rows["queue"] == "timed" else ("ready",)
            assert (job.state in states, job.body) == (True, "cancelled"), job
        if is_async:
            assert scenario.await_(scenario.job.acancel(enqueued.id))
        elif scenario.rows["handler"] == "async" and not scenario.is_task:
            assert scenario.await_(cancel_in_loop(enqueued.id))
        else:
            assert scenario.job.cancel(enqueued.id)
        if scenario.is_watched:
            assert [(job.state, job.reason) for job in watch] == [("dead", "cancelled")]


def cancel_running_job(scenario: Scenario, queue: str) -> None:
    """Cancel a leased message of a similar queue. No renewal is due, so only the client's poll can tell the job."""
    if scenario.rows["handler"] == "Recorder":  # it has no consumers
        return

    client = scenario.receiver
    similar = _define_similar_queue(scenario)
    client.enqueue(similar, [NewMessage(body="cancelled", group=scenario.options(0).get("group"))])
    with closing(client.queue(similar).consume(prefetch=0, lease_seconds=NEVER_SECONDS)) as consumer:
        delivery = next(consumer)
        assert client.cancel_message(similar, delivery.id) is False
        wait_until(lambda: delivery.cancelled, WAIT_SECONDS, "the job learns of its cancellation")
    client.delete_queue(similar)


def cancel_chain(scenario: Scenario, queue: str) -> None:
    """Add a unique job with a next step behind the scenario's messages, and cancel its chain. Neither may run."""
    client = scenario.receiver
    step = NextMessage(queue=scenario.after_queue, body="cancelled")
    key = {"dedup_id": "cancelled chain", "dedup_until": "done"}
    for _ in range(2):
        message = NewMessage(body="cancelled", group=scenario.options(0).get("group"), then=[step], **key)
        [sent] = client.enqueue(scenario.queue, [message]).messages
        state = client._loop.run(client._wrapped._cancel_chain(scenario.queue, sent.id))
        assert (sent.duplicate, state) == (False, "dead"), (sent, state)


def look_up_and_reschedule(scenario: Scenario, queue: str) -> None:
    """Move the scenario's long delays away and back. Also add jobs, move them, look them up, and cancel them."""
    client = scenario.receiver
    group = scenario.options(0).get("group")
    for key in {"dedup_id": "moved", "dedup_until": "done"}, {"replace_key": "moved"}:
        message = NewMessage(body="moved", delay_seconds=NEVER_SECONDS, group=group, **key)
        [sent] = client.enqueue(scenario.queue, [message]).messages
        due_ms = client.reschedule_message(scenario.queue, sent.id, delay_seconds=2 * NEVER_SECONDS).due_ms
        job = client.job_by_key(scenario.queue, **key)
        assert job is not None, f"no job has {key}"
        assert (job.id, job.body, job.due_ms) == (sent.id, "moved", due_ms), job

        assert client.cancel_message(scenario.queue, sent.id)
        assert client.job_by_key(scenario.queue, **key) is None

    if scenario.rows["option"] in ("delay", "eta", "signal") and scenario.rows["handler"] != "Recorder":
        for delayed in list(client.find(scenario.queue, state="delayed")):
            if delayed.due_ms / 1000 > time.time() + WAIT_SECONDS:  # a short delay could end between two requests
                _move_away_and_back(scenario, delayed)


def _move_away_and_back(scenario: Scenario, message: Message) -> None:
    move_to = partial(scenario.receiver.reschedule_message, scenario.queue, message.id)
    if message.waiting:
        with pytest.raises(Refused, match="waits for a signal"):
            move_to(delay_seconds=NEVER_SECONDS)
        return

    for seconds in 2 * NEVER_SECONDS, NEVER_SECONDS:
        due_ms = move_to(delay_seconds=seconds).due_ms
        assert scenario.receiver.job(scenario.queue, message.id).due_ms == due_ms


def come_from_another_cluster(scenario: Scenario, queue: str) -> None:
    """The programs' clients remember a cluster that is gone, so the node refuses them until they follow their URL."""
    blocking = scenario.producer, scenario.receiver, scenario.admin
    for client in (*scenario.clients, *(each._wrapped for each in blocking)):
        client._caller.discovery.cluster.members = "00000000"


#: The steps come before the event and after it.
FAILURE = {
    "none": Steps(),
    "retry": Steps(second=fail_and_ask_why),
    "pause": Steps(second=lambda scenario, _: scenario.work("pause")),
    "pause of a group": Steps(second=lambda scenario, _: scenario.work("pause group")),
    "held group": Steps(hold_group, resume_held_group),
    "release with a reason": Steps(second=interrupt_and_release),
    "stalled thread": Steps(second=stall_under_a_lock),
    "lease compared with holds": Steps(second=compare_holds_with_lease),
    "lone attempt": Steps(second=run_alone_after_crash),
    "another release": Steps(second=leave_to_this_release),
    "invalid body": Steps(second=refuse_body_in_older_release),
    "broken worker": Steps(second=prove_a_worker_broken),
    "redrive": Steps(second=reject_and_redrive),
    "retry_on": Steps(second=reject_find_and_redrive),
    "edit": Steps(second=reject_and_edit),
    "full dead letters": Steps(second=fill_dead_letters_and_redrive),
    "event hits dead letters": Steps(reject, redrive),
}
EVENT = {
    "none": Steps(),
    "purge + undo": Steps(purge, undo),
    "delete + undo": Steps(delete_with_id, undo_and_retry_deletion),
    "ack + replay": Steps(ack, replay),
    "move and back": Steps(
        lambda scenario, queue: move(scenario, queue, scenario.spare_queue),
        lambda scenario, queue: move(scenario, scenario.spare_queue, queue, "--partial"),
    ),
    "edit in place": Steps(edit_all),
    "delete + restore": Steps(back_up_and(delete), restore),
    "purge + restore": Steps(back_up_and(purge), restore_and_undo),
}
#: The steps come between those of the event, and after them.
MEANWHILE = {
    "nothing": Steps(),
    "worker": Steps(lambda scenario, _: scenario.work()),
    "producer": Steps(send_late),
    "later producer": Steps(second=send_late),
    "cancelled batch": Steps(second=cancel_batch),
    "failed batch": Steps(second=leave_batch_open),
    "batch fails fast": Steps(second=fail_batch_fast),
    "cancelled job": Steps(cancel_running_job, watch_and_cancel),
    "cancelled chain": Steps(second=cancel_chain),
    "rescheduled job": Steps(second=look_up_and_reschedule),
    "raised limit": Steps(second=raise_limit),
    "waiting poll": Steps(waiting_poll.start, waiting_poll.finish),
    "waiting consumer": Steps(waiting_poll.start_consumer, waiting_poll.finish_consumer),
    "new cluster": Steps(come_from_another_cluster, come_from_another_cluster),
    "check": Steps(check, check),
    "export + apply": Steps(second=export_and_apply),
}
