"""`raftq jobs`, and the runs in `raftq schedules show`."""

import re

from tests.cli.conftest import Raftq


def cells(text: str) -> list[list[str]]:
    return [re.split("  +", line.strip()) for line in text.splitlines()]


async def test_jobs_are_listed_with_the_columns_of_their_state(raftq: Raftq) -> None:
    await raftq("enqueue", "mail", "a", "b", "-a", "kind=Send\x1b[2J")
    await raftq("enqueue", "jobs", "later", "--delay", "1h")
    await raftq("lease", "mail")
    head, row = cells((await raftq("jobs")).out)
    assert head == ["queue", "id", "task", "worker", "running for", "attempts", "body"]
    assert (row[0], row[-1], "\x1b" in row[2]) == ("mail", '"a"', False)
    assert cells((await raftq("jobs", "scheduled")).out)[0] == ["queue", "id", "due", "body"]
    assert "no ready jobs like that" in (await raftq("jobs", "ready", "--handler", "other")).error
    assert "archive is off" in (await raftq("jobs", "finished")).error


async def test_the_list_follows_its_cursors_up_to_the_limit(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", *map(str, range(40)))
    for limit, count, is_complete in ("30", 30, False), ("100", 40, True):
        listed = (await raftq("jobs", "ready", "--limit", limit, "--json")).json
        assert (len(listed["jobs"]), listed["complete"]) == (count, is_complete)


async def test_a_schedule_shows_the_error_of_its_last_run(raftq: Raftq) -> None:
    await raftq("schedules", "set", "nightly", "--every", "1h", "--queue", "jobs", "report")
    await raftq("schedules", "run", "nightly")
    [message] = (await raftq("lease", "jobs", "--json")).json["messages"]
    await raftq("nack", "jobs", message["receipt"], "--reason", "HTTP 503", "--delay", "1h")
    assert re.search(r"retrying +1 +HTTP 503", (await raftq("schedules", "show", "nightly")).out)
    assert (await raftq("schedules", "show", "nightly", "--json")).json["runs"][0]["error"] == "HTTP 503"
