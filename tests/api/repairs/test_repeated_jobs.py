"""A replay repeats no job unless it is told to."""

# ruff: noqa: F811 - imported fixtures

from random import Random

import pytest

from raftq import NewMessage
from raftq.api.archive.reader import ArchiveReader
from raftq.api.repairs import archive_scans, runs
from raftq.client.errors import Refused
from raftq.queues.archive.records import FINISHED, PURGED
from raftq.replication.replica import OutcomeUnknown
from tests.api.archive.helpers import finish
from tests.api.repairs.replays_helpers import REPLAY, bodies, library, purge  # noqa: F401 - fixtures

pytestmark = pytest.mark.usefixtures("library")

DEAD = "jobs.dead"


@pytest.fixture(autouse=True)
def no_polling_delay(monkeypatch):
    monkeypatch.setattr("raftq.client.operations.replays._POLL_SECONDS", 0)


async def work(cluster, queue="jobs", how="ack"):
    """Settle all ready messages, and return their bodies."""
    if leased := await cluster.client.lease(queue, max=100):
        await cluster.settle(how, leased, queue)
    return [message["body"] for message in leased]


async def kill(cluster, *jobs):
    await cluster.client.enqueue(*jobs)
    await work(cluster, how="reject")


async def refusal(cluster, library, **selection):
    before = bodies(cluster)
    with pytest.raises(Refused) as raised:
        await library.replay_archived("jobs", **selection)
    assert (raised.value.status, raised.value.fields["reason"], bodies(cluster)) == (409, "repeated", before)
    return str(raised.value)


async def test_replays_of_different_jobs_need_no_choice(cluster, library):
    first, _ = await cluster.run_jobs("ada", "bob")
    await library.replay_archived("jobs", message_id=first)
    await library.replay_archived("jobs", text="bob")
    assert bodies(cluster) == ["ada", "bob"]


async def test_a_copy_that_was_acked_in_error_needs_no_choice(cluster, library):
    await cluster.run_jobs("ada")
    await library.replay_archived("jobs")
    [copy] = await library.lease("jobs")
    await library.ack("jobs", [copy.receipt])

    await library.replay_archived("jobs", message_id=copy.id)
    assert bodies(cluster) == ["ada"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"repeated": "skip"}, ["bob", "eve"]),
        ({"repeated": "send"}, ["bob", "eve", "ada", "ada"]),
        ({"again": True}, ["bob", "eve", "ada", "ada"]),
    ],
    ids=str,
)
async def test_a_wider_replay_is_refused_until_the_caller_chooses(cluster, library, options, expected):
    await cluster.run_jobs("bob", "eve", "ada")
    await library.replay_archived("jobs", text="ada")
    await work(cluster)

    counted = await library.replay_archived("jobs", dry_run=True)
    assert (counted.repeated, counted.left, counted.left_out["repeated"].count) == (1, 3, 1)
    assert "1 job could run twice (1 already returned by" in await refusal(cluster, library)
    await refusal(cluster, library, counted=counted)

    assert (await library.replay_archived("jobs", dry_run=True, **options)).left == len(expected)
    await library.replay_archived("jobs", **options)
    await library.replay_archived("jobs", repeated=options.get("repeated"))
    assert bodies(cluster) == expected


async def test_a_bare_step_leaves_out_repeated_jobs_and_a_later_run_sends_them(cluster):
    await cluster.run_jobs("ada", "bob")
    await finish(cluster, REPLAY, text="ada")

    result = await finish(cluster, REPLAY)
    assert (result["enqueued"], result["skipped"], bodies(cluster)) == (1, 1, ["ada", "bob"])
    assert (await finish(cluster, REPLAY, run=2))["enqueued"] == 2


async def test_a_job_that_send_has_returned_for_the_first_time_is_recognized(cluster, library):
    await cluster.run_jobs("ada")
    await library.replay_archived("jobs", repeated="send")
    await refusal(cluster, library, text="ada")


async def test_an_interrupted_replay_keeps_its_choice_unless_it_gets_another(cluster, library):
    await cluster.run_jobs(*[f"job {number}" for number in range(9)])
    await library.replay_archived("jobs", text="job")

    steps = [{"repeated": "send"}, {}, {"repeated": "skip"}]
    assert [(await cluster.client("POST", REPLAY, step)).json["enqueued"] for step in steps] == [3, 6, 6]


@pytest.mark.sweep
@pytest.mark.parametrize("repeated", [None, "send"])
async def test_a_page_whose_result_was_lost_is_no_repeat(cluster, library, monkeypatch, repeated):
    """A purge forgets the page's request id, and an undo returns its copies."""
    await cluster.run_jobs(*"abcde")
    enqueue = runs.RunStore.enqueue

    async def lose_result(*arguments):
        await enqueue(*arguments)
        raise OutcomeUnknown("the leader was lost")

    with monkeypatch.context() as patch:
        patch.setattr(runs.RunStore, "enqueue", lose_result)
        assert (await cluster.client("POST", REPLAY, {"repeated": repeated})).status >= 500
    counted = await library.replay_archived("jobs", dry_run=True)
    assert (counted.left, counted.repeated, counted.skipped) == (5, 0, 0)

    await purge(cluster)
    await library.undelete_queue("jobs")
    await library.replay_archived("jobs", repeated=repeated)
    assert bodies(cluster) == [*"abcde"]


@pytest.mark.sweep
@pytest.mark.parametrize("to", [None, "other"])
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}], ids=str)
async def test_a_replay_recognizes_the_jobs_of_an_undo(cluster, library, settings, to):
    await library.define_queue("jobs", settings)
    await cluster.client.enqueue("ada", "bob")
    await purge(cluster)
    await library.undelete_queue("jobs", to=to)
    assert "2 jobs could run twice" in await refusal(cluster, library, outcomes=["purged"])


async def test_an_undo_skips_the_jobs_of_a_replay(cluster, library):
    await cluster.client.enqueue("ada", "bob")
    await purge(cluster)
    await library.replay_archived("jobs", outcomes=["purged"], text="ada")
    await library.undelete_queue("jobs")
    assert bodies(cluster) == ["ada", "bob"]


@pytest.mark.sweep
@pytest.mark.parametrize("is_undone", [False, True])
async def test_a_job_and_its_purged_copy_are_one_job(cluster, library, is_undone):
    await cluster.client.enqueue("ada")
    await purge(cluster)
    await library.undelete_queue("jobs")
    await cluster.client.enqueue("bob")
    await purge(cluster)
    if is_undone:
        await library.undelete_queue("jobs")

    await refusal(cluster, library, outcomes=["purged"])
    await library.replay_archived("jobs", outcomes=["purged"], repeated="skip")
    assert bodies(cluster) == ["ada", "bob"]


async def test_a_job_that_an_undo_has_left_out_is_replayed_once(cluster, library):
    await library.enqueue("jobs", [NewMessage(body="old", replace_key="k")])
    await purge(cluster)
    await library.enqueue("jobs", [NewMessage(body="new", replace_key="k")])
    assert (await library.undelete_queue("jobs")).left_out["replaced"].count == 1

    await library.replay_archived("jobs", outcomes=["purged"])
    assert bodies(cluster) == ["new", "old"]
    await refusal(cluster, library, outcomes=["purged"], text="old")


@pytest.mark.sweep
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}, {"dead_letter_queue": "failed"}], ids=str)
async def test_only_dead_jobs_whose_letters_have_ended_are_no_repeats(cluster, library, settings):
    await library.define_queue("jobs", settings)
    dead = settings.get("dead_letter_queue", DEAD)
    await kill(cluster, "acked", "deleted", "redriven", "purged")
    ids = {message.body: message.id for message in (await library.peek(dead)).messages}
    await cluster.settle("ack", await cluster.client.lease(dead), dead)
    await library.delete_message(dead, ids["deleted"])
    await library.redrive_messages(dead, [ids["redriven"]])
    assert await work(cluster) == ["redriven"]

    await library.purge_queue(dead)
    assert (await cluster.client("POST", REPLAY, {"outcomes": ["dead"]})).json["reason"] == "purge-recording"
    cluster.expire()
    await kill(cluster, "waiting")

    assert "2 jobs could run twice (2 whose dead letter" in await refusal(cluster, library, outcomes=["dead"])
    result = await library.replay_archived("jobs", outcomes=["dead"], repeated="skip")
    assert (sorted(bodies(cluster)), result.left_out["dead_letter"].count) == (["acked", "deleted", "purged"], 2)


@pytest.mark.sweep
async def test_a_dead_job_whose_letter_has_died_again_is_sent_only_on_request(cluster, library):
    await library.define_queue("failed", {"dead_letter_queue": "failed-twice"})
    await library.define_queue("jobs", {"dead_letter_queue": "failed"})
    await kill(cluster, "ada")
    await work(cluster, "failed", "reject")

    await refusal(cluster, library, outcomes=["dead"])
    await library.replay_archived("jobs", outcomes=["dead"], repeated="send")
    assert bodies(cluster) == ["ada"]


@pytest.mark.sweep
async def test_a_replay_reads_each_dead_letter_once_and_a_request_only_a_part(cluster, library, monkeypatch):
    monkeypatch.setattr(archive_scans, "_PAGE_RECORDS", 2)
    monkeypatch.setattr(archive_scans, "_PAGES_MAX", 2)
    for body in range(12):
        await kill(cluster, body)
        await work(cluster, DEAD)

    read = []
    page = ArchiveReader.page

    async def note_page(reader, query):
        items, cursor = await page(reader, query)
        if query.queue.endswith(DEAD):
            read.extend(item.position for item in items if item.kind == FINISHED)
        return items, cursor

    monkeypatch.setattr(ArchiveReader, "page", note_page)
    first = await cluster.client("POST", REPLAY, {"outcomes": ["dead"]})
    assert (first.json["reason"], len(read)) == ("purge-recording", 4)
    await cluster.run_jobs("other traffic", queue="other")
    assert ((await library.replay_archived("jobs", outcomes=["dead"])).enqueued, len(read)) == (12, 12)


async def test_the_end_of_a_dead_letter_is_found_once_its_gap_is_filled(cluster, library, monkeypatch):
    await kill(cluster, "ada")
    before = cluster.client.replica.index
    await work(cluster, DEAD)
    archive = cluster.members[0].archive
    coverage = await archive.coverage()

    async def without_the_end():
        return {stream: [span._replace(last=before) for span in spans] for stream, spans in coverage.items()}

    with monkeypatch.context() as patch:
        patch.setattr(archive, "coverage", without_the_end)
        await refusal(cluster, library, outcomes=["dead"], partial=True)
    assert (await library.replay_archived("jobs", outcomes=["dead"])).enqueued == 1


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_no_mix_of_replays_redrives_and_an_undo_returns_a_job_twice(cluster, library, seed):
    random = Random(seed)
    jobs = [f"{colour}-{size}" for colour in ("red", "blue", "green") for size in ("small", "large", "huge")]
    random.shuffle(jobs)
    await library.define_queue("jobs", {"partitions": random.choice([None, 2])})
    await cluster.run_jobs(*jobs[:3])
    await kill(cluster, *jobs[3:6])
    await cluster.client.enqueue(*jobs[6:])
    await purge(cluster)

    outcomes = ["acked", "dead", "purged"]

    async def replay():
        selection = {"text": random.choice(random.choice(jobs).split("-")), "outcomes": random.sample(outcomes, 2)}
        counted = await library.replay_archived("jobs", dry_run=True, **selection)
        if counted.repeated:
            await refusal(cluster, library, **selection)
        result = await library.replay_archived("jobs", repeated="skip" if counted.repeated else None, **selection)
        assert counted.done or result.enqueued == counted.left

    async def settle_a_dead_letter():
        for letter in (await library.peek(DEAD, limit=1)).messages:
            if random.random() < 0.5:
                await library.redrive_messages(DEAD, [letter.id])
            else:
                await library.delete_message(DEAD, letter.id)

    async def undo():
        await library.undelete_queue("jobs")

    for _ in range(8):
        await random.choice([replay, replay, replay, settle_a_dead_letter, undo])()
        assert sorted(bodies(cluster)) == sorted(set(bodies(cluster)))

    await work(cluster, DEAD)
    await library.replay_archived("jobs", outcomes=outcomes, repeated="skip")
    assert sorted(bodies(cluster)) == sorted(jobs)


async def purge_other_jobs(cluster, method="POST"):
    await cluster.client.enqueue("unrelated")
    await purge(cluster, method)
    await cluster.client.enqueue("new")
    await work(cluster)


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["POST", "DELETE"])
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}], ids=str)
async def test_a_first_replay_after_a_purge_needs_no_choice(cluster, library, settings, method):
    await library.define_queue("jobs", settings)
    await cluster.run_jobs("job ada")
    await purge_other_jobs(cluster, method)

    await library.replay_archived("jobs", text="job")
    await library.replay_archived("jobs", text="job")
    assert bodies(cluster) == ["job ada"]


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["POST", "DELETE"])
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}], ids=str)
async def test_a_purge_hides_no_job_that_was_replayed_and_has_run(cluster, library, settings, method):
    await library.define_queue("jobs", settings)
    await cluster.run_jobs("job ada", "job bob", "job eve")
    await library.replay_archived("jobs", text="ada")
    await work(cluster)
    await library.replay_archived("jobs", text="bob")
    await purge_other_jobs(cluster, method)

    assert "1 job could run twice (1 already returned" in await refusal(cluster, library, text="job")
    await library.replay_archived("jobs", text="job", repeated="skip")
    assert sorted(bodies(cluster)) == ["job bob", "job eve"]


async def test_a_replay_returns_a_job_whose_copy_was_purged(cluster, library):
    await cluster.run_jobs("ada")
    await library.replay_archived("jobs", text="ada")
    await purge(cluster)

    await library.replay_archived("jobs")
    assert bodies(cluster) == ["ada"]


@pytest.mark.sweep
async def test_a_second_purge_hides_no_job_that_an_undo_has_returned(cluster, library):
    await cluster.client.enqueue("ada")
    await purge(cluster)
    await library.undelete_queue("jobs")
    await work(cluster)
    await purge_other_jobs(cluster)

    await refusal(cluster, library, outcomes=["purged"])
    assert (await finish(cluster, REPLAY, outcomes=["purged"]))["skipped"] == 1
    assert bodies(cluster) == ["unrelated"]


async def test_a_replay_waits_until_a_later_purge_is_archived(cluster, library):
    await cluster.run_jobs("ada")
    await cluster.client.enqueue("bob")
    await library.purge_queue("jobs")
    assert (await cluster.client("POST", REPLAY, {})).json["reason"] == "purge-recording"


@pytest.fixture
def no_room_for_purges(cluster, library):
    cluster.members[0].archive.purge_bytes_max = 0


@pytest.mark.sweep
@pytest.mark.usefixtures("no_room_for_purges")
@pytest.mark.parametrize(("repeated", "expected"), [("skip", ["new"]), ("send", ["ada", "new"])])
async def test_jobs_from_before_a_purge_that_was_too_large_need_a_choice(cluster, library, repeated, expected):
    await cluster.run_jobs("ada")
    await purge_other_jobs(cluster)

    assert "1 job could run twice (1 from before a purge" in await refusal(cluster, library)
    await library.replay_archived("jobs", repeated=repeated)
    assert bodies(cluster) == expected


@pytest.mark.usefixtures("no_room_for_purges")
async def test_a_replay_resumes_after_a_purge_that_was_too_large(cluster, library):
    await cluster.run_jobs(*"abcde")
    await cluster.client("POST", REPLAY, {})
    await purge(cluster)

    await library.replay_archived("jobs")
    assert bodies(cluster) == [*"abcde"]


async def test_jobs_from_before_a_purge_in_a_gap_need_a_choice(cluster, library, monkeypatch):
    await cluster.run_jobs("ada")
    before = cluster.client.replica.index
    await purge_other_jobs(cluster)
    archive = cluster.members[0].archive
    coverage = await archive.coverage()

    async def without_the_purge():
        return coverage | {PURGED: [span._replace(last=before) for span in coverage[PURGED]]}

    monkeypatch.setattr(archive, "coverage", without_the_purge)
    assert "1 job could run twice (1 from before a purge" in await refusal(cluster, library)
    await library.replay_archived("jobs", text="new")
    assert bodies(cluster) == ["new"]


async def purge_dead_letters(cluster, library):
    await library.purge_queue(DEAD)
    cluster.expire()


@pytest.mark.sweep
@pytest.mark.parametrize("to", [None, "other"])
async def test_a_dead_letter_that_was_brought_back_has_not_ended(cluster, library, to):
    await kill(cluster, "ada")
    await purge_dead_letters(cluster, library)
    await library.undelete_queue(DEAD, to=to)
    assert "1 whose dead letter may still exist" in await refusal(cluster, library, outcomes=["dead"])


@pytest.mark.sweep
async def test_a_dead_letter_that_was_brought_back_and_redriven_has_not_ended(cluster, library):
    await kill(cluster, "ada")
    await purge_dead_letters(cluster, library)
    await library.undelete_queue(DEAD)
    await library.redrive_messages(DEAD, [letter.id for letter in (await library.peek(DEAD)).messages])
    await work(cluster)
    await kill(cluster, "bob")
    await purge_dead_letters(cluster, library)

    await library.replay_archived("jobs", outcomes=["dead"], repeated="skip")
    assert bodies(cluster) == ["bob"]


@pytest.mark.sweep
@pytest.mark.parametrize("is_purged", [False, True])
async def test_a_dead_letter_that_has_ended_a_second_time_needs_no_choice(cluster, library, is_purged):
    await kill(cluster, "ada")
    await purge_dead_letters(cluster, library)
    await library.undelete_queue(DEAD)
    await (purge_dead_letters(cluster, library) if is_purged else work(cluster, DEAD))

    await library.replay_archived("jobs", outcomes=["dead"])
    assert bodies(cluster) == ["ada"]
