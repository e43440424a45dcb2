"""Runs a plan with real relays, and checks what has arrived."""

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from raftq import Client
from raftq.node.local.polling import wait_until
from tests.outbox.search.databases import DATABASES, MESSAGES, TASKS
from tests.outbox.search.plan import MESSAGE_QUEUES, TASK_QUEUES, Episode, Plan, Transaction
from tests.outbox.search.proxies import HttpProxy

PROGRAMS = str(Path(__file__).with_name("programs.py"))
#: Only a failing run waits for this long.
DEADLINE_SECONDS = float(os.environ.get("OUTBOX_DEADLINE_SECONDS", "180"))
EXPECTED_VALUES = {
    "text": "größe",
    "template": "<b>é</b>",
    "nul": "a\0b",
    "nested": {"z": [1, None], "a": "%s"},
    "float": 1e16,
}


class Scenario(ExitStack):
    """released: the environment of a relay of the last release."""

    def __init__(self, plan: Plan, dialect: str, node_url: str, *, released=None, has_real_timeouts=False):
        super().__init__()
        self._plan, self._dialect, self._node_url, self._released = plan, dialect, node_url, released
        self._has_real_timeouts = has_real_timeouts
        self._queues = TASK_QUEUES if dialect == "mysql" else TASK_QUEUES + MESSAGE_QUEUES
        self._committed, self._held = [], set()

    def run(self):
        self._set_up()
        relays = self._relays = [self._start_relay(kind) for kind in self._plan.relays]
        for episode in self._plan.episodes:
            getattr(self, "_" + episode.fault.replace(" ", "_"))(episode)
            if episode.drains:
                self._drain()
        self._drain()
        assert [relay.poll() for relay in relays] == [None] * len(relays), self.log()
        self._check()
        for relay in relays:
            relay.terminate()
        assert [relay.wait(DEADLINE_SECONDS) for relay in relays] == [0] * len(relays), self.log()
        assert "Traceback" not in self.log()

    def log(self):
        return (self._folder / "log").read_text()

    def _set_up(self):
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="raftq-")))  # short, for sockets
        self._database = DATABASES[self._dialect](self, self._folder)
        self._proxy = self.enter_context(closing(HttpProxy(self._node_url)))
        self._client = self.enter_context(Client(self._node_url))
        for queue in self._queues:
            self._client.queue(queue).define(dedup_window_seconds=0.001 if self._plan.has_short_window else 86_400)
        (self._folder / "hanging").mkdir()
        hanging = self.enter_context(socket.socket(socket.AF_UNIX))
        hanging.bind(str(self._folder / "hanging" / ".s.PGSQL.5432"))
        hanging.listen()
        access = {name: getattr(self._database, name) for name in ("direct", "faulty", "url", "faulty_url")}
        scenario = {"hanging": str(self._folder / "hanging"), "has_real_timeouts": self._has_real_timeouts}
        self._variables = {"SCENARIO": json.dumps(self._plan.settings | access | scenario)}
        self._log = self.enter_context((self._folder / "log").open("ab"))
        self._application = self._start("application", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self._application.stdout.readline() == "ready\n", self.log()

    def _start(self, kind, **options):
        # The last release refuses rows after a proxy's 400, and waits forever on a silent connection.
        environ, url = (self._released, self._node_url) if kind == "released" else (os.environ, self._proxy.url)
        environ = {**environ, **self._variables, "RAFTQ_URL": url}
        command = [sys.executable, "-P", PROGRAMS, kind]
        process = self.enter_context(subprocess.Popen(command, env=environ, stderr=self._log, **options))
        self.callback(process.kill)
        return process

    def _start_relay(self, kind):
        started = self.log().count("sending the messages that commit")
        relay = self._start(kind)
        self._wait(lambda: self.log().count("sending the messages that commit") > started, "a relay to start")
        return relay

    def _wait(self, condition, what):
        try:
            wait_until(condition, DEADLINE_SECONDS, what)
        except TimeoutError as error:
            raise AssertionError(f"{error}\n{self.log()[-4000:]}") from None

    def _drain(self, queues=None):
        self._wait(lambda: not set(self._database.pending()) & set(queues or self._queues), "all rows to be sent")

    def _commit(self, transactions: list[Transaction]):
        for rows, ending in transactions:
            print(json.dumps([rows, ending]), file=self._application.stdin, flush=True)
            assert self._application.stdout.readline() == "done\n", self.log()
            if ending not in ("rollback", "savepoint"):
                for row in rows:
                    if ending == "other rolls back" and row["queue"] in TASK_QUEUES:
                        self._held.add(row["key"])
                    else:
                        self._committed.append(row)

    @contextmanager
    def _answering(self, status):
        self._proxy.answer = lambda method, path, body: status if path.endswith("/messages") else None
        yield
        self._proxy.answer = lambda method, path, body: None

    def _arrived_count(self):
        return sum(self._client.stats(queue)["totals"]["enqueued"] for queue in self._queues)

    def _wait_for_arrivals(self, before):
        self._wait(lambda: self._arrived_count() > before or not self._database.pending(), "some rows to arrive")

    # The faults

    def _kill(self, episode: Episode):
        """The relay is killed when it has sent rows that are still pending."""
        before = self._arrived_count()
        with self._answering(502):
            self._commit(episode.transactions)
            self._wait_for_arrivals(before)
            self._relays[0].kill()
        self._relays[0] = self._start_relay(self._plan.relays[0])

    def _silence(self, episode: Episode):
        """The connections go silent while a relay waits for the cluster, with its rows locked."""

        def silence_once(method, path, body):
            if path.endswith("/messages") and not silenced:
                silenced.append(self._database.proxy.silence())

        silenced, self._proxy.answer = [], silence_once
        self._commit(episode.transactions)
        self._drain()

    def _table_lock(self, episode: Episode):
        self._drain()
        with ExitStack() as lock:
            with self._answering(404):
                self._commit(episode.transactions)
                lock.enter_context(self._database.locking_table())
                logged = len(self.log())
            if "released" not in self._plan.relays:
                self._wait(
                    lambda: "lock" in self.log()[logged:].lower() or "not responded" in self.log()[logged:], "a warning"
                )
                if self._dialect in ("postgresql", "pgbouncer"):
                    query = f"SELECT 1 FROM {MESSAGES} WHERE refusal IS NULL"
                    self._wait(lambda: not self._database.execute(query), "the rows of the other table")

    def _row_lock(self, episode: Episode):
        queue = self._queues[-1]
        with ExitStack() as lock:
            with self._answering(404):
                self._commit(episode.transactions)
                lock.enter_context(self._database.locking_rows(queue))
            if "released" not in self._plan.relays:
                self._drain(set(self._queues) - {queue})

    def _open_transaction(self, episode: Episode):
        with self._database.inserting():
            self._commit(episode.transactions)
            if "released" not in self._plan.relays:
                self._drain()

    def _no_effect(self, episode: Episode):
        self._drain()
        reported = self.log().count("cannot record")
        with self._database.ignoring_outcomes():
            self._commit(episode.transactions)
            self._wait(lambda: self.log().count("cannot record") > reported, "a report of unrecorded rows")

    def _foreign(self, episode: Episode):
        answered = self._proxy.answered
        with self._answering(episode.status):
            self._commit(episode.transactions)
            self._wait(lambda: self._proxy.answered > answered + 10 or not self._database.pending(), "some refusals")

    _foreign_400 = _foreign

    # The oracle

    def _arrivals(self, queue):
        messages, cursor = [], None
        while (page := self._client.peek(queue, state="any", limit=500, cursor=cursor)).messages:
            messages, cursor = messages + page.messages, page.cursor
        return [message.body["args"] for message in messages]

    def _kept_tasks(self, condition):
        jobs = self._database.execute(f"SELECT job FROM {TASKS} WHERE message_id = '' AND {condition}")
        jobs = [json.loads(job) if isinstance(job, str) else job for (job,) in jobs]
        return {(job.get("args") or json.loads(job["relay"]["arguments"])[0])[0] for job in jobs}

    def _check(self):
        refused = self._kept_tasks("refusal LIKE '%1,048,576 bytes%'")
        if MESSAGES in self._database.tables:
            texts = self._database.execute(f"SELECT message FROM {MESSAGES} WHERE refusal LIKE '%1,048,576 bytes%'")
            refused |= {json.loads(text)["body"]["args"][0] for (text,) in texts}
        assert refused == {row["key"] for row in self._committed if row["value"] == "oversized"}
        assert self._kept_tasks("refusal = ''") == self._held
        for queue in self._queues:
            rows = {row["key"]: row for row in self._committed if row["queue"] == queue and row["key"] not in refused}
            arrivals = self._arrivals(queue)
            keys = list(dict.fromkeys(key for key, _ in arrivals))
            assert sorted(keys) == list(rows), f"{queue} has exactly the committed rows"
            assert repr([value for _, value in arrivals]) == repr(
                [EXPECTED_VALUES[rows[key]["value"]] for key, _ in arrivals]
            )
            # The order of a queue's messages shows only among those of one priority and kind of delay.
            lanes = defaultdict(list)
            for key in keys:
                options = rows[key]["options"]
                lanes[options["priority"], options.get("delay_seconds"), bool(options.get("run_after"))].append(key)
            for lane in lanes.values():
                self._check_order(lane, rows)
            if not self._may_repeat():
                assert [key for key, count in Counter(key for key, _ in arrivals).items() if count > 1] == []

    def _check_order(self, keys, rows):
        """Only a row that a proxy has refused may be passed, and never by a row of its group."""
        for group in ("ada", "bob"):
            of_group = [key for key in keys if rows[key]["options"].get("group") == group]
            assert of_group == sorted(of_group), group
        late = {key for position, key in enumerate(keys) if key < max(keys[: position + 1])}
        exposed = set()
        for episode in reversed(self._plan.episodes):
            is_refusing = episode.fault.startswith("foreign") and episode.status in (400, 403, 413, 422)
            if is_refusing or (exposed and not episode.drains):
                exposed |= {row["key"] for each in episode.transactions for row in each.rows}
        assert late <= exposed, (late - exposed, keys)

    def _may_repeat(self):
        """Beyond the dedup window, a row arrives twice only if another relay takes over, or a response was lost."""
        has_successor = len(self._plan.relays) > 1 or any(each.fault == "kill" for each in self._plan.episodes)
        return self._plan.has_short_window and (has_successor or "may have happened" in self.log())
