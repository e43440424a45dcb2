import asyncio
import json
import re

import pytest

from raftq.node.exit_codes import Exit
from tests.cli.conftest import Raftq


async def test_enqueue_lease_ack(raftq: Raftq) -> None:
    assert await raftq("enqueue", "jobs", "hello", "wörld") == (0, "1-0-1\n1-0-2\n", "")
    leased = await raftq("lease", "jobs", "--max", "5")
    first, second = leased.out.split()[::2]
    assert leased == (0, f"{first}  hello\n{second}  wörld\n", "")
    code, out, error = await raftq("ack", "jobs", first, second, "1.7.0")
    assert (code, out) == (Exit.NOT_ALL, f"{first}  done\n{second}  done\n1.7.0  gone\n")
    assert error == "raftq: 1 of 3 receipts are gone: the lease has expired, or the message was settled before\n"


async def test_nothing_to_lease(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "one")
    await raftq("lease", "jobs")
    code, out, error = await raftq("lease", "jobs")
    assert (code, out, error) == (
        Exit.NOT_ALL,
        "",
        "raftq: no message of jobs is ready: to wait for one, add --wait 10\n",
    )


async def test_a_lease_that_has_waited_does_not_advise_to_wait(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "one")
    await raftq("lease", "jobs")
    code, _, error = await raftq("lease", "jobs", "--wait", "50ms")
    assert code == Exit.NOT_ALL
    assert error == "raftq: no message of jobs became ready within 0.05 s\n"


async def test_a_lease_without_messages_names_the_cause(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "one")
    await raftq("queues", "pause", "jobs")
    code, out, error = await raftq("lease", "jobs")
    assert (code, out) == (Exit.NOT_ALL, "")
    assert error.startswith("raftq: no message of jobs can be leased: `jobs` ")
    assert "paused" in error
    assert "add --wait" not in error


async def test_json_in_and_out(raftq: Raftq) -> None:
    ended = await raftq(
        "enqueue", "jobs", '{"to": "ada"}', "--body-json", "-a", "kind=mail", "--priority", "3", "--json"
    )
    assert ended.json == {"messages": [{"id": "1-3-1", "duplicate": False}], "index": 2}
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    assert (leased["body"], leased["attributes"], leased["priority"]) == ({"to": "ada"}, {"kind": "mail"}, 3)
    assert (await raftq("nack", "jobs", leased["receipt"], "--json")).json["results"][0]["status"] == "done"
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    assert leased["failures"] == 1


async def test_a_number_keeps_all_of_its_digits(raftq: Raftq) -> None:
    number, nested = "1234567890.12345678901", '{"n":123456789012345678901234567890,"x":1.50}'
    assert (await raftq("enqueue", "jobs", number, nested, "--body-json")).code == 0
    assert f'"body":{nested}' in (await raftq("messages", "peek", "jobs", "--json")).out
    assert (await raftq("messages", "show", "jobs", "1-0-2")).out.endswith(f"\n\nbody:\n{nested}\n")
    assert re.fullmatch(rf"\S+  {number}\n\S+  {re.escape(nested)}\n", (await raftq("lease", "jobs", "--max", "9")).out)


@pytest.mark.sweep
async def test_a_command_that_waits_says_for_what(raftq: Raftq) -> None:
    raftq.node.replica.gate = asyncio.Event()
    process = await raftq.start("enqueue", "jobs", "a", "--json")
    assert process.stderr is not None
    line = (await process.stderr.readline()).decode()
    assert line.startswith("raftq: waiting for the cluster until ")
    assert line.endswith(f": {raftq.node.url} has not answered yet\n")
    raftq.node.replica.gate.set()
    out, error = await process.communicate()
    assert (process.returncode, error) == (0, b"")
    assert len(json.loads(out)["messages"]) == 1


async def test_an_id_makes_an_enqueue_safe_to_repeat(raftq: Raftq) -> None:
    for _ in range(2):
        assert (await raftq("enqueue", "jobs", "one", "--request-id", "r")).out == "1-0-1\n"
    await raftq("enqueue", "jobs", "two", "--dedup-id", "d")
    assert (await raftq("enqueue", "jobs", "two", "--dedup-id", "d")).out == "1-0-2  duplicate\n"


@pytest.mark.sweep
async def test_stats_and_cluster(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "one")
    assert (await raftq("stats", "jobs", "--json")).json["ready"] == 1
    assert "ready" in (await raftq("stats")).out
    await raftq("queues", "pause", "jobs")
    raftq.node.forget_causes()
    for queue in (["jobs"], []):
        *_, cause, help_text = (await raftq("stats", *queue)).out.splitlines()
        assert cause.startswith("look: `jobs` ")
        assert help_text == " ".join(["To see what helps: raftq why", *queue])
    assert (await raftq("cluster", "--json")).json["leader"] == "n1"
    out = (await raftq("cluster")).out
    assert out.startswith("cluster c1: n1 leads in term 3\n")
    assert raftq.node.url in out


async def test_the_url_is_that_of_the_cluster_that_runs_here(raftq: Raftq) -> None:
    del raftq.environment["RAFTQ_URL"]
    (raftq.folder / "data").mkdir()
    node = {"id": "n1", "api_url": raftq.node.url, "peer_address": "", "pid": 1, "data": "", "log": ""}
    (raftq.folder / "data/cluster.json").write_text(json.dumps({"cluster_id": "c1", "nodes": [node]}))
    assert (await raftq("enqueue", "jobs", "one")).code == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ("stats nope", Exit.REFUSED, "There is no queue nope"),
        ("enqueue .. x", Exit.USAGE, "is not a valid name"),
        ("ack jobs x", Exit.REFUSED, "is not a receipt"),
        ("enqueue jobs {x --body-json", Exit.USAGE, "is not JSON"),
        ("enqueue jobs {'x':1} --body-json", Exit.USAGE, "put texts in double quotes"),
        ("enqueue jobs x -a y", Exit.USAGE, "KEY=VALUE"),
        ("enqueue jobs x --attribute-json a=b", Exit.USAGE, "send text with --attribute a=..."),
        ("enqueue jobs -5", Exit.USAGE, "Put -- before a text that begins with -"),
        ("stats --token rq_secret", Exit.USAGE, "Set RAFTQ_TOKEN or add --token-file"),
        ("enqueue jobs a b --dedup-id d", Exit.USAGE, "give one BODY"),
        ("stats --url ftp://nowhere", Exit.USAGE, "'ftp://nowhere' is not the URL of a node"),
        ("lease", Exit.USAGE, "Missing argument 'QUEUE'"),
        ("stat jobs", Exit.USAGE, "did you mean raftq stats?"),
        ("queue list", Exit.USAGE, "did you mean raftq queues?"),
        ("purge jobs", Exit.USAGE, "did you mean raftq queues purge?"),
        ('queues redrive jobs --filter {"a":[1]} --filter {"b":[1]}', Exit.USAGE, "into one filter"),
    ],
)
async def test_errors_are_one_line_and_an_exit_code(raftq: Raftq, arguments: str, code: Exit, line: str) -> None:
    ended = await raftq(*arguments.split())
    assert (ended.code, ended.out, ended.error.count("\n")) == (code, "", 1)
    assert line in ended.error


async def test_an_unknown_short_option_advises_two_dashes_before_a_name(raftq: Raftq) -> None:
    advice = "Put -- after the options, and before a name"
    refused = await raftq("queues", "create", "-mail")
    assert refused.code == Exit.USAGE
    assert advice in refused.error
    assert (await raftq("queues", "create", "--json", "--", "-mail")).code == 0

    for arguments in "queues create --mail", "queues -mail", "top -mail":
        refused = await raftq(*arguments.split())
        assert refused.code == Exit.USAGE
        assert advice not in refused.error


async def test_messages_has_all_commands_for_messages(raftq: Raftq) -> None:
    await raftq("messages", "enqueue", "jobs", "a", "b", "c", "d")
    leased = (await raftq("messages", "lease", "jobs", "--max", "4", "--json")).json["messages"]
    receipts = [message["receipt"] for message in leased]
    for verb, receipt in zip(("ack", "nack", "release", "reject"), receipts, strict=True):
        assert (await raftq("messages", verb, "jobs", receipt)).out == f"{receipt}  done\n"
    totals = (await raftq("stats", "jobs", "--json")).json["totals"]
    assert {name: totals[name] for name in ("acked", "nacked", "released", "rejected")} == dict.fromkeys(
        ("acked", "nacked", "released", "rejected"), 1
    )


async def test_a_message_is_released_with_a_delay(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    assert (await raftq("messages", "release", "jobs", leased["receipt"], "--delay", "1m")).code == 0
    [delayed] = (await raftq("messages", "peek", "jobs", "--state", "delayed", "--json")).json["messages"]
    assert (delayed["due_ms"], delayed["failures"]) == (raftq.node.replica.clock_ms + 60_000, 0)


async def test_a_release_with_a_reason_counts_as_a_nack_but_uses_no_retry(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    assert (await raftq("messages", "release", "jobs", leased["receipt"], "--reason", "503")).code == 0
    [ready] = (await raftq("messages", "peek", "jobs", "--json")).json["messages"]
    assert (ready["failures"], raftq.node.replica.stale().sums()["nacked"]) == (0, 1)


async def test_a_dead_letter_shows_its_traceback_under_both_ids(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--dead-letter-queue", "dead")
    await raftq("enqueue", "jobs", "a")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("messages", "reject", "jobs", leased["receipt"], "--traceback", "outer\ninner\x1b")
    [letter] = (await raftq("messages", "peek", "dead", "--json")).json["messages"]
    assert letter["dead_letter"]["traceback"] == "outer\ninner\x1b"
    for named in ("jobs", leased["id"]), ("dead", letter["id"]):
        assert "call last):\n  outer\n  inner\\x1b\n" in (await raftq("messages", "show", *named)).out


async def test_a_lease_is_extended(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    [leased] = (await raftq("lease", "jobs", "--lease", "5", "--json")).json["messages"]
    assert (await raftq("messages", "extend", "jobs", leased["receipt"], "--lease", "60")).code == 0
    raftq.node.replica.later(30)
    assert (await raftq("ack", "jobs", leased["receipt"])).code == 0


async def test_messages_are_shown_without_a_lease(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "two\nlines", "-a", "kind=mail", "--group", "ada")
    await raftq("enqueue", "jobs", "later", "--delay", "60")
    head, row = (await raftq("messages", "peek", "jobs")).out.splitlines()
    assert (head.split()[0], row.split()[0], row.endswith("two\\nlines")) == ("id", "1-0-1", True)
    [delayed] = (await raftq("messages", "peek", "jobs", "--state", "delayed", "--json")).json["messages"]
    assert delayed["due_ms"] == raftq.node.replica.clock_ms + 60_000
    shown = (await raftq("messages", "show", "jobs", "1-0-1")).out
    assert "\nattribute kind  mail\n" in shown
    assert shown.endswith("\n\nbody:\ntwo\nlines\n")
    assert (await raftq("messages", "delete", "jobs", delayed["id"], "--yes")).out == f"deleted {delayed['id']}\n"
    assert (await raftq("stats", "jobs", "--json")).json["ready"] == 1


@pytest.mark.sweep
async def test_dead_letters_are_listed_with_their_reasons(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--dead-letter-queue=dead")
    await raftq("enqueue", "jobs", "cat.png")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("messages", "reject", "jobs", leased["receipt"], "--reason=no image")
    head, row = (await raftq("messages", "peek", "dead")).out.splitlines()
    assert head.split() == ["id", "state", "from", "enqueued", "attempts", "reason", "body"]
    assert row.split()[1:3] == ["dead", "jobs"]
    assert row.endswith(" 1  rejected: no image  cat.png")
    assert (await raftq("messages", "find", "cat.png")).out.splitlines()[1].split()[2:4] == ["dead", "jobs"]
    shown = [line.split() for line in (await raftq("messages", "show", "dead", row.split()[0])).out.splitlines()]
    assert (["state", "dead"] in shown, ["deliveries", "1"] in shown) == (True, True)


@pytest.mark.sweep
async def test_an_edit_shows_the_checkpoints_first_and_keeps_the_format_of_the_body(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--dead-letter-queue=dead")
    await raftq("enqueue", "jobs", '{"to": 1}', "--body-json", "-a", "kind=mail")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    saved = '{"raftq_checkpoints": {"charge": 7}, "progress": null}'
    await raftq("messages", "extend", "jobs", leased["receipt"], "--progress", saved)
    await raftq("messages", "reject", "jobs", leased["receipt"])
    edit = "messages", "edit", "dead", "2-0-1"
    asked = await raftq(*edit, '{"to": 2.0}')
    assert (asked.code, asked.error.splitlines()[0]) == (2, "saved checkpoints: charge")
    assert "add --body-text" in (await raftq(*edit, "{to: 2}", "--yes")).error
    assert (await raftq(*edit, '{"to": 2.0}', "-a", "fixed=yes", "--yes")).out == "sent to jobs as 1-0-2\n"
    shown = (await raftq("messages", "show", "jobs", "1-0-2", "--json")).json
    assert (shown["body"], shown["checkpoints"]) == ({"to": 2.0}, ["charge"])
    assert shown["attributes"] == {"kind": "mail", "fixed": "yes"}
    assert (await raftq("messages", "edit", "jobs", "1-0-2", "--drop-checkpoints")).code == 0
    assert "checkpoints" not in (await raftq("messages", "show", "jobs", "1-0-3", "--json")).json


async def test_delayed_messages_are_listed_with_their_due_times_and_retries_are_marked(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "failed")
    [leased] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("nack", "jobs", leased["receipt"], "--delay=60")
    await raftq("enqueue", "jobs", "planned", "--delay=60")
    head, *rows = (await raftq("messages", "peek", "jobs", "--state=delayed")).out.splitlines()
    assert head.split() == ["id", "state", "enqueued", "due", "failures", "body"]
    assert [row.split()[1] for row in rows] == ["retry", "delayed"]


@pytest.mark.sweep
async def test_a_worker_in_a_shell_reports_progress_learns_of_a_cancellation_and_gives_a_result(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h")
    await raftq("enqueue", "jobs", "a")
    await raftq("lease", "jobs")
    assert (await raftq("messages", "extend", "jobs", "1.1.0", "--progress", "50")).out == "1.1.0  done\n"
    await raftq("messages", "cancel", "jobs", "1-0-1", "--yes")
    shown = (await raftq("messages", "show", "jobs", "1-0-1", "--json")).json
    assert (shown["progress"], shown["cancelled"]) == (50, True)
    assert (await raftq("messages", "extend", "jobs", "1.1.0")).out == "1.1.0  cancelled: stop its work\n"
    refused = await raftq("ack", "jobs", "1.1.0", "--result", "done")
    assert (refused.code, """write a text as '"done"'""" in refused.error) == (Exit.USAGE, True)
    await raftq("ack", "jobs", "1.1.0", "--result", '{"pages": 3}')
    assert (await raftq("messages", "show", "jobs", "1-0-1", "--json")).json["result"] == {"pages": 3}


async def test_cancel_with_chain_removes_a_later_step_by_the_first_id(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h")
    await raftq("enqueue", "jobs", "charge", "--then", "jobs", "ship")
    await raftq("lease", "jobs")
    await raftq("ack", "jobs", "1.1.0")
    cancel = "messages", "cancel", "jobs", "1-0-1", "--chain", "--yes"
    assert (await raftq(*cancel)).out == "removed the waiting steps of the chain of 1-0-1\n"
    assert (await raftq(*cancel, "--json")).json == {"id": "1-0-1", "state": "finished"}


@pytest.mark.sweep
async def test_show_labels_the_body_and_the_result_and_says_that_lines_come_later(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h")
    await raftq("enqueue", "jobs", "a")
    await raftq("lease", "jobs")
    running = (await raftq("messages", "show", "1-0-1")).out
    assert running.endswith("appear after it has ended, if its worker uses keep_log.\n\nbody:\na\n")
    await raftq("ack", "jobs", "1.1.0", "--result", "3")
    finished = (await raftq("messages", "show", "1-0-1")).out
    assert finished.endswith("\n\nresult:\n3\n")
    assert "keep_log" not in finished


@pytest.mark.sweep
async def test_show_lists_the_checkpoints_of_a_waiting_and_of_a_dead_job(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h", "--dead-letter-queue", "dead")
    await raftq("enqueue", "jobs", "a")
    message = (await raftq("messages", "peek", "jobs", "--json")).json["messages"][0]["id"]
    record = '{"raftq_checkpoints": {"key": "k", "charge": null}, "progress": 50}'
    for verb in "release", "reject":
        receipt = (await raftq("lease", "jobs", "--json")).json["messages"][0]["receipt"]
        await raftq("messages", "extend", "jobs", receipt, "--progress", record)
        await raftq("messages", verb, "jobs", receipt)
        shown = (await raftq("messages", "show", "jobs", message)).out
        assert "checkpoints key, charge" in " ".join(shown.split())
        assert "raftq_checkpoints" not in shown
        assert (await raftq("messages", "show", "jobs", message, "--json")).json["checkpoints"] == ["key", "charge"]


@pytest.mark.sweep
async def test_show_has_a_line_for_each_of_several_messages(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h")
    await raftq("enqueue", "jobs", "a", "b")
    await raftq("lease", "jobs")
    await raftq("ack", "jobs", "1.1.0", "--result", '{"pages": 3}')
    shown = await raftq("messages", "show", "jobs", "1-0-1", "1-0-2", "1-0-9")
    assert [line.split() for line in shown.out.splitlines()] == [
        ["id", "state", "result", "or", "reason"],
        ["1-0-1", "acked", '{"pages":3}'],
        ["1-0-2", "ready", "-"],
        ["1-0-9", "unknown", "-"],
    ]
    jobs = (await raftq("messages", "show", "jobs", "1-0-1", "1-0-2", "--json")).json["jobs"]
    assert [(job["state"], job.get("result")) for job in jobs] == [("acked", {"pages": 3}), ("ready", None)]


@pytest.mark.sweep
async def test_show_finds_a_redriven_message_by_its_first_id(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--result-seconds", "1h", "--dead-letter-queue", "dead")
    await raftq("enqueue", "jobs", "a")
    await raftq("lease", "jobs")
    await raftq("messages", "reject", "jobs", "1.1.0")
    [letter] = (await raftq("messages", "peek", "dead", "--json")).json["messages"]
    await raftq("messages", "redrive", "dead", letter["id"])
    shown = await raftq("messages", "show", "jobs", "1-0-1")
    assert (shown.code, "state       ready" in shown.out, shown.out.endswith("\na\n")) == (0, True, True), shown
    assert (await raftq("messages", "show", "jobs", "1-0-1", "--json")).json["body"] == "a"


@pytest.mark.sweep
async def test_show_tells_what_has_happened_wherever_the_message_is(raftq: Raftq) -> None:
    await raftq("queues", "create", "jobs", "--dead-letter-queue", "dead", "--max-failures", "1")
    await raftq("enqueue", "jobs", "a")
    await raftq("lease", "jobs")
    await raftq("nack", "jobs", "1.1.0", "--reason", "no zip code")
    shown = (await raftq("messages", "show", "jobs", "1-0-1")).out
    assert shown.startswith("It is a dead letter in dead: it failed once, last with no zip code.\n\nid ")
    events = [line.split("Z  ")[1] for line in shown.splitlines() if "Z  jobs" in line]
    assert events[0] == "jobs  enqueued"
    assert events[1].endswith(": no zip code")
    assert events[2] == "jobs  became a dead letter in dead: it failed once"
    story = (await raftq("messages", "show", "jobs", "1-0-1", "--json")).json["story"]
    assert (story["queue"], [one["did"] for one in story["events"]]) == (
        "dead",
        ["enqueued", "failed", "dead-lettered"],
    )


@pytest.mark.sweep
async def test_show_says_how_a_message_has_ended(raftq: Raftq) -> None:
    assert (await raftq("queues", "create", "jobs", "--result-seconds", "1h")).code == 0
    await raftq("enqueue", "jobs", "a", "b", "c")
    await raftq("lease", "jobs")
    assert await raftq("messages", "cancel", "jobs", "1-0-1", "--yes") == (
        0,
        "1-0-1 is leased: its worker will be told to stop\n",
        "",
    )
    assert "its worker will stop\n" in (await raftq("messages", "show", "jobs", "1-0-1")).out
    await raftq("ack", "jobs", "1.1.0")
    assert "acked\n" in (await raftq("messages", "show", "jobs", "1-0-1", "--wait", "10")).out
    assert (await raftq("messages", "cancel", "jobs", "1-0-2", "--yes")).out == "removed 1-0-2\n"
    ended = (await raftq("messages", "show", "jobs", "1-0-2", "--json")).json
    assert (ended["state"], ended["reason"]) == ("dead", "cancelled")


async def test_a_text_finds_messages_of_all_queues(raftq: Raftq) -> None:
    for queue, body in (("orders", "customer 4711"), ("mails", "to 4711"), ("mails", "to 4712")):
        await raftq("enqueue", queue, body)
    await raftq("lease", "orders")
    found = await raftq("messages", "find", "4711")
    head, *rows = [line.split() for line in found.out.splitlines()]
    assert head == ["queue", "id", "state", "from", "enqueued", "body"]
    assert len({line.index(row[2]) for line, row in zip(found.out.splitlines()[1:], rows, strict=True)}) == 1
    assert sorted((row[0], row[2], " ".join(row[6:])) for row in rows) == [
        ("mails", "ready", "to 4711"),
        ("orders", "leased", "customer 4711"),
    ]
    [one] = (await raftq("messages", "find", rows[0][1], "--json")).json["messages"]
    assert one["queue"] == rows[0][0]
    assert (await raftq("messages", "find", "4713")).error == "no message has the text 4713\n"


async def test_a_lease_can_treat_a_missing_queue_as_empty(raftq: Raftq) -> None:
    assert (await raftq("lease", "later")).code == Exit.REFUSED
    assert (await raftq("lease", "later", "--wait-for-queue")).code == Exit.NOT_ALL
