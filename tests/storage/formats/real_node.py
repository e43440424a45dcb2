"""Record data folders and a backup of a real node: `python -m tests.storage.formats.real_node RAFTQ FOLDER`.

RAFTQ is the command of the version to record, in an installation of its own. FOLDER, which must not exist, gets:

- `killed/`: the data folder after `kill -9`. Only the log has the second half of what the node did.
- `closed/`: the same data after the next start and a normal stop.
- `backup.raftq`: a backup from between these two.
- `answers.json`: requests, and how that version answers them on these data.

From then on, `tests/node/test_released_data.py` lets today's code answer. A released folder is never created again.
"""

import http.client
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import lmdb
import msgspec

from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.local.polling import wait_until
from tests.storage.formats import views

HALF_DAY, MONTH = 12 * 3_600, 30 * 86_400
#: Fields that depend on the moment or on the process.
_CHANGING = {"deadline_ms", "due_ms", "fence", "index", "oldest_ready_seconds", "rates", "receipt", "ReceiptHandle"}
_CHANGING |= {"age_seconds", "run_seconds", "wait_seconds"}
_CHANGING |= {"created_at_ms", "ApproximateFirstReceiveTimestamp", "title", "detail", "text"}

_HEADERS = {"Content-Type": "application/json", "Raftq-Forward": "proxy"}


class Request(msgspec.Struct, omit_defaults=True):
    method: str
    path: str
    body: Any = None
    headers: dict[str, str] = {}
    status: int = 0
    answer: Any = None


BACKUP = Request("GET", "/v1/cluster/snapshot")


class Recorded(msgspec.Struct):
    #: Seconds since 1970 when these answers were given.
    at: float
    requests: list[Request]
    #: Asked last, when the node requires tokens.
    with_tokens: list[Request]


def ask(port: int, asked: Request) -> tuple[int, Any]:
    """Return the status, and the answer as JSON or bytes."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    body = None if asked.body is None else msgspec.json.encode(asked.body)
    try:
        connection.request(asked.method, asked.path, body, _HEADERS | asked.headers)
        response = connection.getresponse()
        data = response.read()
    finally:
        connection.close()
    is_json = "json" in response.getheader("Content-Type", "")
    return response.status, msgspec.json.decode(data) if data and is_json else data


class Story:
    """Does everything that a user can do with queues whose names begin with `name`."""

    def __init__(self, port: int, name: str) -> None:
        self._port, self._name = port, name
        #: Requests whose answers tell whether all data are there.
        self.requests: list[Request] = []
        self.with_tokens: list[Request] = []

    def _do(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        asked = Request(method, path.replace("NAME", self._name), self._named(body), headers)
        status, answer = ask(self._port, asked)
        assert 200 <= status < 300, (asked, status, answer)
        return answer

    def _named(self, body: Any) -> Any:
        return msgspec.json.decode(msgspec.json.encode(body).replace(b"NAME", self._name.encode()))

    def _ask_later(self, method: str, path: str, body: Any = None, **headers: str) -> None:
        self.requests.append(Request(method, path.replace("NAME", self._name), self._named(body), headers))

    def _aws(self, operation: str, **fields: Any) -> Any:
        return self._do("POST", "/", fields, **{"X-Amz-Target": f"AmazonSQS.{operation}"})

    def _ask_aws_later(self, operation: str, **fields: Any) -> None:
        self._ask_later("POST", "/", fields, **{"X-Amz-Target": f"AmazonSQS.{operation}"})

    def tell(self) -> None:
        self._jobs()
        self._groups()
        self._results()
        self._batches()
        self._fair_queue()
        self._message_options()
        self._outages()
        self._error_callbacks()
        self._paused_groups()
        self._failed_jobs()
        self._cancelled_batch()
        self._revoked_attempt()
        self._suspects()
        self._backups()
        self._signals()
        self._edits()
        self._moved_signals()
        self._rescheduled_jobs()
        self._raised_limits()
        self._dropped_result()
        self._linked_steps()
        self._topics()
        self._schedules()
        self._tokens()
        self._queues_of_aws()

    def _jobs(self) -> None:
        """Settled, leased, delayed, deduplicated, replaced, dead-lettered and redriven messages."""
        settings = {"lease_seconds": HALF_DAY, "dedup_window_seconds": MONTH, "max_messages": 1_000}
        settings |= {"dead_letter_queue": "NAME.dead", "max_failures": 2}
        settings |= {"backoff": {"initial_seconds": 86_400, "max_seconds": 86_400}}
        self._do("PUT", "/v1/queues/NAME.jobs", settings)
        jobs = "/v1/queues/NAME.jobs"
        enqueue = {"messages": [{"body": {"job": at}, "attributes": {"at": at}} for at in range(10)]}
        enqueue |= {"request_id": "NAME-1", "request_seconds": MONTH}
        self._do("POST", f"{jobs}/messages", enqueue)
        lease = {"max": 6, "request_id": "NAME-2", "request_seconds": MONTH}
        leased = [message["receipt"] for message in self._do("POST", f"{jobs}/lease", lease)["messages"]]
        for at, (how, more) in enumerate([("ack", {}), ("nack", {}), ("reject", {"reason": "wrong"}), ("release", {})]):
            self._do("POST", f"{jobs}/{how}", {"receipts": [leased[at]], **more})
        messages = [{"body": "later", "delay_seconds": MONTH}, {"body": "once", "dedup_id": "one"}]
        messages += [{"body": "urgent", "priority": 9}, {"body": "old state", "replace_key": "state"}]
        self._do("POST", f"{jobs}/messages", {"messages": messages})
        self._do("POST", f"{jobs}/messages", {"body": "new state", "replace_key": "state"})
        self._do("POST", "/q/NAME.jobs", "bytes", **{"Content-Type": "application/octet-stream"})
        for body in ("rejected", "redriven"):
            self._do("POST", "/v1/queues/NAME.back/messages", {"body": body})
        self._do("PATCH", "/v1/queues/NAME.back", {"dead_letter_queue": "NAME.dead2", "retention_seconds": MONTH})
        [first, second] = self._do("POST", "/v1/queues/NAME.back/lease", {"max": 2})["messages"]
        self._do("POST", "/v1/queues/NAME.back/reject", {"receipts": [first["receipt"], second["receipt"]]})
        self._do("POST", "/v1/queues/NAME.dead2/redrive", {"limit": 1})
        wait_until(lambda: self._do("GET", "/v1/queues/NAME.dead2/redrive")["state"] == "done", 60, "the redrive")
        self._do("PUT", "/v1/queues/NAME.invoices", {"paused": True})
        moved = [{"ack": {"queue": "NAME.jobs", "receipts": leased[4:5]}}]
        moved += [{"enqueue": {"queue": "NAME.invoices", "messages": [{"body": "invoice"}]}}]
        self._do("POST", "/v1/transactions", {"operations": moved})

        self._ask_later("POST", f"{jobs}/messages", enqueue)
        self._ask_later("POST", f"{jobs}/lease", lease)
        self._ask_later("POST", f"{jobs}/ack", {"receipts": leased})
        self._ask_later("POST", f"{jobs}/messages", {"messages": messages[1:2]})
        self._ask_later("POST", "/v1/queues/NAME.jobs/lease", {"max": 100})

    def _groups(self) -> None:
        """Group keys in a queue with a limit, and in one with partitions."""
        self._do("PUT", "/v1/queues/NAME.steps", {"max_leased_per_group": 1, "lease_seconds": HALF_DAY})
        self._do("PUT", "/v1/queues/NAME.parted", {"partitions": 2})
        steps = [{"body": at, "group": group} for at, group in enumerate(["ada", "ada", "bob", "eve", "bob"])]
        for queue in ("steps", "parted"):
            self._do("POST", f"/v1/queues/NAME.{queue}/messages", {"messages": steps})
        [step] = self._do("POST", "/v1/queues/NAME.steps/lease", {"max": 1})["messages"]
        self._ask_later("POST", "/v1/queues/NAME.steps/lease", {"max": 100})
        self._ask_later("POST", "/v1/queues/NAME.steps/ack", {"receipts": [step["receipt"]]})
        self._ask_later("POST", "/v1/queues/NAME.steps/lease", {"max": 100})

    def _results(self) -> None:
        """Results, progress and reasons of failures, cancelled messages, workers with a name, and rate limits."""
        work = "/v1/queues/NAME.work"
        self._do("PUT", work, {"result_seconds": MONTH, "lease_seconds": HALF_DAY, "dead_letter_queue": "NAME.dead3"})
        given = {"messages": [{"body": at} for at in range(8)]}
        ids = [one["id"] for one in self._do("POST", f"{work}/messages", given)["messages"]]
        leased = self._do("POST", f"{work}/lease", {"max": 6}, **{"Raftq-Worker": "ada"})["messages"]
        receipts = [message["receipt"] for message in leased]
        self._do("POST", f"{work}/ack", {"receipts": receipts[:2], "results": [{"pages": 3}, None]})
        self._do("POST", f"{work}/nack", {"receipts": receipts[2:3], "delay_seconds": MONTH, "reason": "no answer"})
        self._do("POST", f"{work}/reject", {"receipts": receipts[3:4], "reason": "wrong"})
        self._do("POST", f"{work}/extend", {"receipts": receipts[4:5], "progress": {"done": 0.5}})
        for at in (5, 6):  # a leased and a waiting one
            self._do("POST", f"{work}/messages/{ids[at]}/cancel")
        limits = {"rate_limit": 1, "rate_seconds": 3_600, "group_rate_limit": 1, "max_leased_per_group": 2}
        self._do("PUT", "/v1/queues/NAME.slow", limits)
        messages = [{"body": at, "group": group} for at, group in enumerate(["ada", "ada", "bob"])]
        self._do("POST", "/v1/queues/NAME.slow/messages", {"messages": messages})
        [_] = self._do("POST", "/v1/queues/NAME.slow/lease", {"max": 3})["messages"]

        for each in ids:
            self._ask_later("GET", f"{work}/messages/{each}?wait=0")
        self._ask_later("GET", f"{work}/reasons")
        self._ask_later("POST", "/v1/queues/NAME.slow/lease", {"max": 3})
        self._ask_later("POST", f"{work}/extend", {"receipts": receipts[4:6]})
        self._ask_later("POST", f"{work}/lease", {"max": 100})

    def _batches(self) -> None:
        """A batch that is done, one with a part left, an open one, and a chain."""
        parts = "/v1/queues/NAME.parts"
        self._do("PUT", parts, {"lease_seconds": HALF_DAY})
        for name, count in (("done", 1), ("closed", 2), ("open", 1)):
            then = [{"queue": "NAME.totals", "body": name}]
            self._do("PUT", f"/v1/batches/NAME.{name}", {"then": then, "open_seconds": HALF_DAY})
            messages = [{"body": number, "batch": f"NAME.{name}"} for number in range(count)]
            self._do("POST", f"{parts}/messages", {"messages": messages})
            if name != "open":
                self._do("POST", f"/v1/batches/NAME.{name}/close")
        self._do(
            "POST", f"{parts}/messages", {"body": "link", "then": [{"queue": "NAME.totals", "takes_result": True}]}
        )
        receipts = [message["receipt"] for message in self._do("POST", f"{parts}/lease", {"max": 5})["messages"]]
        self._do("POST", f"{parts}/ack", {"receipts": receipts[:2], "results": [1, 2]})

        for name in ("done", "closed", "open"):
            self._ask_later("GET", f"/v1/batches/NAME.{name}")
        self._ask_later("POST", f"{parts}/ack", {"receipts": receipts[2:], "results": [3, 4, 5]})
        self._ask_later("GET", "/v1/batches/NAME.closed/results")
        self._ask_later("GET", "/v1/queues/NAME.totals")

    def _fair_queue(self) -> None:
        """Groups in the middle of a round."""
        fair = "/v1/queues/NAME.fair"
        self._do("PUT", fair, {"fair": True, "lease_seconds": HALF_DAY})
        groups = ["ada", "ada", "ada", "bob", "bob", "eve"]
        self._do("POST", f"{fair}/messages", {"messages": [{"body": group, "group": group} for group in groups]})
        self._do("POST", f"{fair}/lease", {"max": 2})
        self._ask_later("POST", f"{fair}/lease", {"max": 100})

    def _message_options(self) -> None:
        """An expiry, ids that apply until a message is leased or done, and the story of a dead letter."""
        unique = "/v1/queues/NAME.unique"
        self._do("PUT", unique, {"lease_seconds": HALF_DAY, "dead_letter_queue": "NAME.dead4"})
        messages = [{"body": until, "dedup_id": until, "dedup_until": until} for until in ("leased", "done")]
        others = [{"body": "rejected"}, {"body": "expires", "expires_seconds": MONTH}]
        self._do("POST", f"{unique}/messages", {"messages": messages + others})
        *_, rejected = self._do("POST", f"{unique}/lease", {"max": 3}, **{"Raftq-Worker": "ada"})["messages"]
        self._do("POST", f"{unique}/reject", {"receipts": [rejected["receipt"]], "reason": "wrong"})
        self._ask_later("GET", f"/v1/messages/{rejected['id']}/story")
        self._ask_later("POST", f"{unique}/messages", {"messages": messages})

    def _outages(self) -> None:
        """A limit of leases, and timed pauses by an operator and by a worker."""
        limited, paused = "/v1/queues/NAME.limited", "/v1/queues/NAME.paused"
        for queue in (limited, paused):
            self._do("PUT", queue, {"max_leased": 2, "lease_seconds": HALF_DAY})
            self._do("POST", f"{queue}/messages", {"messages": [{"body": at} for at in range(4)]})
        [first, _] = self._do("POST", f"{limited}/lease", {"max": 4})["messages"]
        [released] = self._do("POST", f"{paused}/lease", {"max": 1})["messages"]
        self._do("POST", f"{paused}/release", {"receipts": [released["receipt"]], "pause_seconds": 3_600})
        self._do("POST", "/v1/queues/NAME.resting/messages", {"body": "waits"})
        self._do("POST", "/v1/queues/NAME.resting/pause", {"seconds": HALF_DAY})
        for name in ("limited", "paused", "resting"):
            self._ask_later("POST", f"/v1/queues/NAME.{name}/lease", {"max": 4})
        self._ask_later("POST", f"{limited}/ack", {"receipts": [first["receipt"]]})
        self._ask_later("POST", f"{limited}/lease", {"max": 4})

    def _error_callbacks(self) -> None:
        """Two leased jobs with a follow-up message for each outcome."""
        cards = "/v1/queues/NAME.cards"
        self._do("PUT", cards, {"lease_seconds": HALF_DAY})
        then = [{"queue": f"NAME.{when}", "body": when, "when": when} for when in ("succeeded", "failed", "always")]
        self._do("POST", f"{cards}/messages", {"messages": [{"body": at, "then": then} for at in range(2)]})
        good, bad = self._do("POST", f"{cards}/lease", {"max": 2})["messages"]
        self._ask_later("POST", f"{cards}/ack", {"receipts": [good["receipt"]]})
        self._ask_later("POST", f"{cards}/reject", {"receipts": [bad["receipt"]]})
        for message in then:
            self._ask_later("GET", f"/v1/queues/{message['queue']}")

    def _paused_groups(self) -> None:
        """Groups that a worker and an operator have paused."""
        tenants = "/v1/queues/NAME.tenants"
        self._do("PUT", tenants, {"max_leased_per_group": 1, "lease_seconds": HALF_DAY})
        messages = [{"body": group, "group": group} for group in ("ada", "bob", "eve")]
        self._do("POST", f"{tenants}/messages", {"messages": messages})
        [ada] = self._do("POST", f"{tenants}/lease", {"max": 1})["messages"]
        pause = {"pause_seconds": 3_600, "pause_group": "ada"}
        self._do("POST", f"{tenants}/release", {"receipts": [ada["receipt"]], **pause})
        self._do("POST", f"{tenants}/pause", {"seconds": 3_600, "group": "bob"})
        self._ask_later("POST", f"{tenants}/lease", {"max": 3})
        self._ask_later("POST", f"{tenants}/resume", {"group": "bob"})
        self._ask_later("POST", f"{tenants}/lease", {"max": 3})

    def _failed_jobs(self) -> None:
        """Tracebacks, checkpoints, a release with a reason, and a copy of a message."""
        sales = "/v1/queues/NAME.sales"
        settings = {"lease_seconds": HALF_DAY, "result_seconds": MONTH, "max_failures": 1}
        self._do("PUT", sales, settings | {"dead_letter_queue": "NAME.dead5"})
        self._do("POST", f"{sales}/messages", {"messages": [{"body": at} for at in range(3)]})
        leased = self._do("POST", f"{sales}/lease", {"max": 3})["messages"]
        progress = {"raftq_checkpoints": {"charge": "x" * 1_100}, "progress": 0.5}
        where = {"traceback": "jobs.py:7 in fulfil"}
        for message, (how, more) in zip(leased, [("nack", where), ("reject", where), ("release", {})], strict=True):
            self._do("POST", f"{sales}/extend", {"receipts": [message["receipt"]], "progress": progress})
            self._do("POST", f"{sales}/{how}", {"receipts": [message["receipt"]], "reason": "no answer", **more})
            self._ask_later("GET", f"{sales}/messages/{message['id']}?wait=0")
        self._do("POST", f"{sales}/copies", {"messages": [{"body": "copy", "replace_key": "a", "enqueued_at_ms": 1}]})
        self._ask_later("POST", f"{sales}/lease", {"max": 3})

    def _cancelled_batch(self) -> None:
        """A batch that was cancelled with a leased and a waiting part."""
        rows, batch = "/v1/queues/NAME.rows", "/v1/batches/NAME.cancelled"
        self._do("PUT", rows, {"lease_seconds": HALF_DAY})
        self._do("PUT", batch, {"then": [{"queue": "NAME.undone", "body": "undo", "when": "failed"}]})
        self._do("POST", f"{rows}/messages", {"messages": [{"body": at, "batch": "NAME.cancelled"} for at in range(2)]})
        [part] = self._do("POST", f"{rows}/lease", {"max": 1})["messages"]
        self._do("POST", f"{batch}/cancel")
        self._ask_later("GET", batch)
        self._ask_later("GET", f"{rows}/messages/{part['id']}?wait=0")
        self._ask_later("POST", f"{rows}/release", {"receipts": [part["receipt"]]})
        self._ask_later("POST", f"{rows}/lease", {"max": 2})

    def _revoked_attempt(self) -> None:
        """A repeated write, whose first attempt arrives too late."""
        path, attempt = "/v1/queues/NAME.attempts/messages", f"0-{self._name.encode().hex():0>16}"
        self._do("POST", path, {"body": "repeated"}, **{"Rq-Attempt": f"{attempt}-1"})
        self._ask_later("POST", path, {"body": "abandoned"}, **{"Rq-Attempt": f"{attempt}-0"})
        self._ask_later("POST", "/v1/queues/NAME.attempts/lease", {"max": 2})

    def _suspects(self) -> None:
        """A lease that has expired with a reason, a copy with progress, and a message that has an outline."""
        suspects = "/v1/queues/NAME.suspects"
        self._do("PUT", suspects, {"lease_seconds": HALF_DAY})
        self._do("POST", f"{suspects}/messages", {"body": "poison"})
        [poison] = self._do("POST", f"{suspects}/lease", {"max": 1})["messages"]
        extension = {"receipts": [poison["receipt"]], "lease_seconds": 0.1, "expiry_reason": "ran alone"}
        self._do("POST", f"{suspects}/extend", extension)
        status = f"{suspects}/messages/{poison['id']}?wait=0"
        wait_until(lambda: self._do("GET", status)["state"] != "leased", 60, "the lease to expire")
        self._do("POST", f"{suspects}/copies", {"messages": [{"body": "copy", "progress_json": "50"}]})
        self._do("POST", f"{suspects}/messages", {"body": "x" * 33_000, "group": "large"})
        self._ask_later("POST", f"{suspects}/lease", {"max": 3})

    def _backups(self) -> None:
        """Nightly backups that are expected, and one that is complete."""
        self._do("PUT", "/v1/cluster/backups", {"nightly": True})
        self._do("POST", "/v1/cluster/backups", {"nightly_node": "n1"})
        self._ask_later("GET", "/v1/cluster/backups")

    def _signals(self) -> None:
        """A message that waits, one that has got its signal, and a signal that waits for its message."""
        orders = "/v1/queues/NAME.signalled"
        for name in ("waiting", "paid"):
            self._do("POST", f"{orders}/messages", {"body": name, "wait_for": name, "delay_seconds": HALF_DAY})
        paid = {"name": "paid", "value": {"cents": 5}, "request_id": "NAME-paid", "request_seconds": MONTH}
        self._do("POST", f"{orders}/signals", paid)
        self._do("POST", f"{orders}/signals", {"name": "early", "value": True})
        self._ask_later("GET", f"{orders}/signals")
        self._ask_later("POST", f"{orders}/signals", paid)
        self._ask_later("POST", f"{orders}/signals", {"name": "waiting", "value": 1})
        self._ask_later("POST", f"{orders}/lease", {"max": 3})

    def _edits(self) -> None:
        """An edited message, and an acked lease of one message, of which only a bit remains."""
        edited = "/v1/queues/NAME.edited"
        self._do("PUT", edited, {"lease_seconds": HALF_DAY})
        self._do("POST", f"{edited}/messages", {"body": "single"})
        [single] = self._do("POST", f"{edited}/lease", {"max": 1})["messages"]
        self._do("POST", f"{edited}/ack", {"receipts": [single["receipt"]]})
        self._do("POST", f"{edited}/messages", {"body": "wrong"})
        [wrong] = self._do("GET", f"{edited}/messages")["messages"]
        self._do("POST", f"{edited}/messages/{wrong['id']}/edit", {"body": "corrected"})
        self._ask_later("POST", f"{edited}/ack", {"receipts": [single["receipt"]]})
        self._ask_later("POST", f"{edited}/lease", {"max": 2})

    def _moved_signals(self) -> None:
        """A stored signal that a move has copied, and a request id that may not be used for another signal."""
        old, new = "/v1/queues/NAME.left", "/v1/queues/NAME.entered"
        self._do("POST", f"{old}/messages", {"body": "waiting", "wait_for": "late", "delay_seconds": HALF_DAY})
        self._do("POST", f"{old}/signals", {"name": "early", "value": 1})
        while not self._do("POST", f"{old}/move", {"to": "NAME.entered"})["done"]:
            pass
        late = {"name": "late", "value": 2, "request_id": "NAME-late", "request_seconds": MONTH}
        self._do("POST", f"{new}/signals", late)
        self._ask_later("GET", f"{new}/signals")
        self._ask_later("POST", f"{new}/signals", late | {"name": "other"})
        self._ask_later("POST", f"{new}/lease", {"max": 2})

    def _rescheduled_jobs(self) -> None:
        """A delayed job that was postponed, and one that was made ready."""
        queue = "/v1/queues/NAME.rescheduled"
        for key, seconds in ("postponed", MONTH), ("hurried", 0):
            self._do("POST", f"{queue}/messages", {"body": key, "replace_key": key, "delay_seconds": HALF_DAY})
            lookup = f"{queue}/jobs/lookup?replace_key={key}"
            job = self._do("GET", lookup)["job"]
            self._do("POST", f"{queue}/messages/{job['id']}/reschedule", {"delay_seconds": seconds})
            self._ask_later("GET", lookup)
        self._ask_later("POST", f"{queue}/lease", {"max": 2})

    def _raised_limits(self) -> None:
        """A limit that a worker has raised, beside one that an operator has set."""
        queue = "/v1/queues/NAME.raised"
        self._do("PUT", queue, {"dead_letter_queue": "NAME.raised.dead", "result_seconds": HALF_DAY})
        self._do("POST", f"{queue}/limits", {"max_failures": 32})

        self._ask_later("GET", f"{queue}/limits")
        self._ask_later("POST", f"{queue}/limits", {"max_failures": 40, "result_seconds": MONTH})

    def _dropped_result(self) -> None:
        """A job that has succeeded with a result that its worker could not send."""
        queue = "/v1/queues/NAME.dropped"
        self._do("PUT", queue, {"result_seconds": MONTH})
        self._do("POST", f"{queue}/messages", {"body": "report"})
        [job] = self._do("POST", f"{queue}/lease", {"max": 1})["messages"]
        self._do("POST", f"{queue}/ack", {"receipts": [job["receipt"]], "results_dropped": True})

        self._ask_later("GET", f"{queue}/messages/{job['id']}?wait=0")

    def _linked_steps(self) -> None:
        """Chains with stored outcomes: one has sent its next step, and a batch waits for the other's dead letter."""
        queue = "/v1/queues/NAME.linked"
        self._do("PUT", queue, {"result_seconds": MONTH, "dead_letter_queue": "NAME.linked.dead"})
        self._do("PUT", "/v1/batches/NAME.linked", {"open_seconds": HALF_DAY})
        then = [{"queue": "NAME.linked", "body": "parcel", "attributes": {"kind": "ship"}, "batch": "NAME.linked"}]
        self._do("POST", f"{queue}/messages", {"messages": [{"body": at, "then": then} for at in range(2)]})
        good, bad = self._do("POST", f"{queue}/lease", {"max": 2})["messages"]
        self._do("POST", f"{queue}/ack", {"receipts": [good["receipt"]]})
        self._do("POST", f"{queue}/reject", {"receipts": [bad["receipt"]]})

        self._ask_later("GET", f"{queue}/messages/{good['id']}?chain=true")
        self._ask_later("GET", "/v1/batches/NAME.linked/pending")

    def _topics(self) -> None:
        self._do("PUT", "/v1/topics/NAME.events")
        self._do("PUT", "/v1/topics/NAME.events/subscriptions/NAME.red", {"filter": {"color": ["red"]}})
        self._do("PUT", "/v1/topics/NAME.events/subscriptions/NAME.all")
        self._do("PUT", "/v1/topics/NAME.events/subscriptions/NAME.large", {"filter": {"$body": {"size": ["large"]}}})
        self._do("POST", "/v1/topics/NAME.events/messages", {"body": {"size": "large"}})
        publish = {"messages": [{"body": color, "attributes": {"color": color}} for color in ("red", "blue")]}
        self._do("POST", "/v1/topics/NAME.events/messages", publish)
        self._ask_later("GET", "/v1/topics/NAME.events/subscriptions")
        self._ask_later("POST", "/v1/topics/NAME.events/messages", publish)

    def _schedules(self) -> None:
        often = {"interval_seconds": 0.1, "queue": "NAME.ticks", "message": {"body": "tick"}}
        self._do("PUT", "/v1/schedules/NAME.often", often)
        wait_until(lambda: self._do("GET", "/v1/schedules/NAME.often")["ticks"], 60, "a tick")
        self._do("PUT", "/v1/schedules/NAME.often", often | {"paused": True})
        yearly = {"cron": "@yearly", "time_zone": "Europe/Berlin", "topic": "NAME.events", "message": {"body": "new"}}
        self._do("PUT", "/v1/schedules/NAME.yearly", yearly)
        self._do("PUT", "/v1/schedules/NAME.twice", yearly | {"repeat": 2})

    def _tokens(self) -> None:
        """Tokens that are good, and one that is revoked."""
        scopes = {"all": ["admin", "produce", "consume"], "one": ["read", "cancel"], "gone": ["admin"]}
        scopes["nightly"] = ["backup"]
        for name, grants in scopes.items():
            given = {"name": f"NAME.{name}", "grants": [{"scope": scope, "names": "*"} for scope in grants]}
            namespace = "*" if name in ("all", "nightly") else "default"
            token = self._do("POST", "/v1/tokens", given | {"namespace": namespace})
            if name == "gone":
                self._do("DELETE", f"/v1/tokens/{token['id']}")
            headers = {"Authorization": f"Bearer {token['token']}"}
            self.with_tokens += [Request("GET", path, None, headers) for path in ("/v1/token", "/v1/token/aws")]

    def _queues_of_aws(self) -> None:
        """Attributes, tags and policies of queues; attributes of messages; a FIFO queue."""
        policy = '{"Version":"2012-10-17","Statement":[]}'
        attributes = {"VisibilityTimeout": str(HALF_DAY), "MessageRetentionPeriod": "1209600", "Policy": policy}
        plain = self._aws("CreateQueue", QueueName="NAME-aws", Attributes=attributes, tags={"team": "red"})["QueueUrl"]
        attributes = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": str(HALF_DAY)}
        fifo = self._aws("CreateQueue", QueueName="NAME-aws.fifo", Attributes=attributes)["QueueUrl"]
        given = {
            "color": {"DataType": "String", "StringValue": "red"},
            "cents": {"DataType": "Number.int", "StringValue": "12"},
            "raw": {"DataType": "Binary", "BinaryValue": "AAEC"},
        }
        trace = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-5759e988-bd862e3fe1be46a994272793"}}
        message = {"MessageAttributes": given, "MessageSystemAttributes": trace}
        for body in ("first", "second"):
            self._aws("SendMessage", QueueUrl=plain, MessageBody=body, **message)
            self._aws("SendMessage", QueueUrl=fifo, MessageBody=body, MessageGroupId="ada")
        shown = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"], "MaxNumberOfMessages": 10}
        for url in (plain, fifo):
            [received] = self._aws("ReceiveMessage", QueueUrl=url, MaxNumberOfMessages=1)["Messages"]
            self._ask_aws_later("GetQueueAttributes", QueueUrl=url, AttributeNames=["All"])
            self._ask_aws_later("ListQueueTags", QueueUrl=url)
            self._ask_aws_later("DeleteMessage", QueueUrl=url, ReceiptHandle=received["ReceiptHandle"])
            self._ask_aws_later("ReceiveMessage", QueueUrl=url, **shown)


def looks(port: int) -> list[Request]:
    """Return requests that show everything that is there, without changing it."""
    _, found = ask(port, Request("GET", "/v1/queues?limit=500"))
    names = [queue["name"] for queue in found["queues"]]
    shown = ["/v1/queues?limit=500&stats=true", "/v1/topics", "/v1/schedules", "/v1/tokens", "/v1/stats"]
    shown += [f"/v1/queues/{name}/messages?limit=500&state=any" for name in names]
    shown += [f"/v1/queues/{name}/messages?limit=500&state=leased" for name in names]
    return [Request("GET", path) for path in shown] + [
        Request("GET", f"/v1/queues/{name}/redrive") for name in names if "dead" in name
    ]


@contextmanager
def running(raftq: list[str], data: Path, *flags: str) -> Iterator[tuple[int, subprocess.Popen[bytes]]]:
    """Run a node, and yield the port of its API and its process, which is killed at the end."""
    fixed = "--node-id=n1 --cluster-id=c1 --api-listen=127.0.0.1:0 --peer-listen=127.0.0.1:0"
    with tempfile.TemporaryDirectory(prefix="raftq-log-") as folder:
        log = Path(folder) / "log"
        process = spawn_node([*fixed.split(), f"--data={data}", *flags], log, raftq=raftq)
        try:
            port = urlsplit(wait_until_ready(process, log)).port
            assert port is not None
            yield port, process
        finally:
            process.kill()
            process.communicate()


def secure(folder: Path) -> list[str]:
    """Return the flags of a node that requires tokens. AWS's keys depend on the cluster's secret."""
    secret = folder / "secret"
    secret.write_text("a" * 43)
    secret.chmod(0o600)
    return ["--tokens", f"--peer-secret-file={secret}"]


def answered(port: int, requests: list[Request]) -> list[Request]:
    """Return the requests with their answers."""
    found = [ask(port, asked) for asked in requests]
    return [
        msgspec.structs.replace(asked, status=status, answer=_lasting(answer))
        for asked, (status, answer) in zip(requests, found, strict=True)
    ]


def _lasting(value: Any) -> Any:
    """Return the value without what changes."""
    if isinstance(value, dict):
        return {key: _lasting(item) for key, item in value.items() if key not in _CHANGING}
    return [_lasting(item) for item in value] if isinstance(value, list) else value


def main(raftq: str, folder: str) -> None:
    target = Path(folder)
    target.mkdir()
    with tempfile.TemporaryDirectory(prefix="raftq-formats-") as temporary:
        data = Path(temporary) / "n1"
        with running([raftq], data) as (port, process):
            early, late = Story(port, "early"), Story(port, "late")
            early.tell()
            assert ask(port, BACKUP)[0] == 200  # so the tables are on disk
            with lmdb.open(str(data), max_dbs=3) as tables, tables.begin(write=True):  # no checkpoint can end
                late.tell()
                process.kill()
                process.wait()
        views.copy(data, target / "killed")
        [segment] = target.rglob("*.wal")
        segment.write_bytes(segment.read_bytes().rstrip(b"\0"))  # the test adds the zeros again
        with running([raftq], data) as (port, process):
            requests = looks(port) + early.requests + late.requests
            (target / "backup.raftq").write_bytes(ask(port, BACKUP)[1])
            process.terminate()
            assert process.wait() == 0
        views.copy(data, target / "closed")
        recorded = Recorded(time.time(), [], [])
        with running([raftq], data) as (port, _):
            recorded.requests = answered(port, requests)
        with running([raftq], data, *secure(Path(temporary))) as (port, _):
            recorded.with_tokens = answered(port, early.with_tokens + late.with_tokens)
    (target / "answers.json").write_bytes(msgspec.json.encode(recorded).replace(b'{"method":', b'\n{"method":') + b"\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
