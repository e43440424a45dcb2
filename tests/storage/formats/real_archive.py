"""Record the archive of a real node: `python -m tests.storage.formats.real_archive RAFTQ FOLDER`.

RAFTQ is the command of the version to record. FOLDER, which must not exist, gets:

- `n1/`: the data folder after a normal stop, with its archive files.
- `responses.json`: searches and dry runs, and how that version responds to them on this data.

`tests/node/test_released_archive.py` reads them with today's code. A released folder is never created again.
"""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from raftq.node.local.polling import wait_until
from tests.storage.formats.real_node import HALF_DAY, MONTH, Recorded, Request, answered, ask, running

FLAGS = (f"--archive-seconds={MONTH}",)
QUEUES = ("mails", "cards", "secrets", "purged", "deleted")


def do(port: int, method: str, path: str, body: Any = None, **headers: str) -> Any:
    status, response = ask(port, Request(method, path, body, headers))
    assert 200 <= status < 300, (method, path, status, response)
    return response


def enqueue(port: int, queue: str, *messages: dict[str, Any]) -> list[str]:
    return [one["id"] for one in do(port, "POST", f"/v1/queues/{queue}/messages", {"messages": messages})["messages"]]


def settle(port: int, queue: str, how: str, count: int = 1, **fields: Any) -> None:
    leased = do(port, "POST", f"/v1/queues/{queue}/lease", {"max": count}, **{"Raftq-Worker": "ada"})["messages"]
    do(port, "POST", f"/v1/queues/{queue}/{how}", {"receipts": [one["receipt"] for one in leased], **fields})


def finish_messages(port: int) -> None:
    """Finish messages with every outcome except those of purges, in queues with and without bodies."""
    mails = "/v1/queues/mails"
    enqueue(port, "mails", *({"body": {"to": at}, "attributes": {"at": at}, "group": "eve"} for at in range(4)))
    settle(port, "mails", "nack", delay_seconds=0, reason="no answer")
    settle(port, "mails", "ack", 3)
    settle(port, "mails", "reject", reason="wrong")
    do(port, "PATCH", mails, {"dead_letter_queue": "mails.dead"})
    enqueue(port, "mails", {"body": "dead", "priority": 9})
    settle(port, "mails", "reject", reason="no such mailbox")
    cancelled, deleted = enqueue(port, "mails", {"body": "cancelled"}, {"body": "deleted"})
    do(port, "POST", f"{mails}/messages/{cancelled}/cancel")
    do(port, "POST", f"{mails}/messages/delete", {"ids": [deleted]})
    for body in ("old state", "new state"):
        enqueue(port, "mails", {"body": body, "replace_key": "state"})
    settle(port, "mails", "ack")
    do(port, "PUT", "/v1/queues/cards")
    do(port, "PUT", "/v1/queues/cards/archive", {"mode": "no-bodies"})
    for queue in ("cards", "secrets"):
        enqueue(port, queue, {"body": "4111", "attributes": {"customer": "bob"}})
        settle(port, queue, "ack")
    enqueue(port, "cards", {"body": "expires", "expires_seconds": 1})
    wait_until(lambda: len(do(port, "GET", "/v1/queues/cards/archive/messages")["messages"]) == 2, 60, "the expiry")
    do(port, "POST", "/v1/queues/secrets/archive/forget")


def log_attempts(port: int) -> str:
    """Fail a job once with a traceback, finish it, and send the logs of both attempts. Return the path of its story."""
    [job] = enqueue(port, "reports", {"body": "monthly"})
    settle(port, "reports", "nack", delay_seconds=0, reason="KeyError: 'price'", traceback="reports.py, line 7")
    settle(port, "reports", "ack")

    logs = [{"id": job, "delivery": number, "log": f"Grüße {number}\n", "age_seconds": 0} for number in (1, 2)]
    do(port, "POST", "/v1/queues/reports/logs", {"logs": logs})

    story = f"/v1/messages/{job}/story?logs=true"
    wait_until(lambda: sum(bool(one["log"]) for one in do(port, "GET", story)["logs"]) == 2, 60, "the logs")
    return story


def remove_queues(port: int) -> None:
    """Purge a queue, and delete a partitioned one. Both have ready, delayed and leased messages."""
    do(port, "PUT", "/v1/topics/events")
    for queue, settings in (("purged", {}), ("deleted", {"partitions": 2, "max_leased": 5})):
        do(port, "PUT", f"/v1/queues/{queue}", {"lease_seconds": HALF_DAY, **settings})
        do(port, "PUT", f"/v1/topics/events/subscriptions/{queue}")
        messages = [{"body": "later", "delay_seconds": MONTH}, {"body": "expires", "expires_seconds": MONTH}]
        enqueue(port, queue, *({"body": group, "group": group} for group in ("ada", "bob", "eve")), *messages)
        do(port, "POST", f"/v1/queues/{queue}/lease", {"max": 1})
    do(port, "POST", "/v1/queues/purged/purge")
    do(port, "DELETE", "/v1/queues/deleted")

    def are_archived() -> bool:
        purges = [do(port, "GET", f"/v1/queues/{queue}/archive/purges")["purges"] for queue in ("purged", "deleted")]
        return all(found and found[0]["state"] == "complete" for found in purges)

    wait_until(are_archived, 60, "the purges to be archived")


def requests() -> list[Request]:
    pages = ("messages?limit=100", "purges")
    found = [Request("GET", f"/v1/queues/{queue}/archive/{page}") for queue in QUEUES for page in pages]
    found.append(Request("GET", "/v1/activity"))
    found.append(Request("GET", "/v1/queues/mails/archive/messages?outcome=acked&worker=ada&text=state"))
    found.append(Request("POST", "/v1/queues/mails/archive/replay", {"since_ms": 0, "dry_run": True}))
    return found + [
        Request("POST", f"/v1/queues/{queue}/archive/undo", {"dry_run": True}) for queue in ("purged", "deleted")
    ]


def run_step(raftq: str, data: Path, step: Callable[[int], Any]) -> Any:
    """Start the node, return the result of the step, and stop the node."""
    with running([raftq], data, *FLAGS) as (port, process):
        result = step(port)
        process.terminate()
        assert process.wait() == 0
    return result


def main(raftq: str, folder: str) -> None:
    target = Path(folder)
    target.mkdir()
    with tempfile.TemporaryDirectory(prefix="raftq-formats-") as temporary:
        data = Path(temporary) / "n1"
        # Each start begins new files.
        run_step(raftq, data, finish_messages)
        story = run_step(raftq, data, log_attempts)
        run_step(raftq, data, remove_queues)

        shutil.copytree(data, target / "n1", ignore=shutil.ignore_patterns("*lock*"))
        recorded = Recorded(time.time(), [], [])
        with running([raftq], data, *FLAGS) as (port, _):
            recorded.requests = answered(port, [*requests(), Request("GET", story)])
    for request in recorded.requests:
        assert request.status == 200, request
        for field in ("as_of", "until_ms"):  # they depend on the moment of the request
            request.answer.pop(field, None)
    text = msgspec.json.encode(recorded).replace(b'{"method":', b'\n{"method":')
    (target / "responses.json").write_bytes(text + b"\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
