"""The result backends and the brokers of the scenarios."""

import json
import random
import shutil
import uuid
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress

import redis

from raftq import Client, Patience
from raftq.bench import temporary_postgres
from raftq.bench.cluster import running_process
from raftq.common.free_ports import free_port
from raftq.node.local.polling import wait_until
from tests.celery.search.plan import QUEUES
from tests.outbox.search.databases import require
from tests.outbox.search.proxies import HttpProxy


class RedisServer:
    def __init__(self, stack, folder):
        require(shutil.which("redis-server") is None and "Redis is not installed: apt-get install redis-server")
        folder.mkdir()
        self._folder = folder
        self._port = free_port()
        self._running = stack.enter_context(ExitStack())
        self.url = f"redis://127.0.0.1:{self._port}/0"
        self.client = stack.enter_context(redis.Redis.from_url(self.url, socket_timeout=120))
        self.start()

    def start(self):
        flags = ["--bind", "127.0.0.1", "--port", str(self._port), "--appendonly", "yes", "--appendfsync", "no"]
        self._running.enter_context(running_process(["redis-server", *flags], self._folder))
        wait_until(self._responds, 120, "Redis to start")

    def _responds(self):
        with suppress(redis.RedisError):
            return self.client.ping()

    def stop(self):
        self._running.close()


def start_backend(kind, stack, folder):
    """Return a server with `stop` and `start`, and the settings for `program.py`."""
    if kind == "redis":
        server = RedisServer(stack, folder / "backend")
        return server, {"backend_url": server.url}
    require(temporary_postgres.why_unavailable())
    server = stack.enter_context(temporary_postgres.running())
    if kind == "database":
        return server, {"backend_url": server.url.replace("postgresql:", "db+postgresql+psycopg:")}
    host = server.url.partition("host=")[2]
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", "HOST": host}
    return server, {"backend_url": "django-db", "database": database}


class RaftqBroker:
    def __init__(self, stack, node_url):
        namespace = uuid.uuid4().hex
        patience = Patience(timeout_seconds=120)
        self._client = stack.enter_context(Client(node_url, namespace=namespace, patience=patience))
        self._proxy = stack.enter_context(closing(HttpProxy(node_url)))
        self.settings = {"broker_url": f"{self._proxy.url.replace('http', 'raftq')}/{namespace}", "has_dedup_ids": True}
        self.settings["keeps_started_tasks"] = True
        self._client.define_queue("dead", {})
        for queue in QUEUES:
            settings = {"dead_letter_queue": "dead", "max_failures": 100, "dedup_window_seconds": 3600}
            self._client.define_queue(queue, settings)

    def _headers(self, queue):
        return [message.body["headers"] for message in self._client.peek(queue, state="any", limit=500).messages]

    def unsettled(self, _events):
        """Celery polls forever for a chord whose header cannot finish, so that task does not count."""
        found = [headers for queue in QUEUES for headers in self._headers(queue)]
        return [headers["id"] for headers in found if headers["task"] != "celery.chord_unlock"]

    def dead_letters(self, _events):
        return {headers["stamp"]: headers["id"] for headers in self._headers("dead")}

    @contextmanager
    def full_queue(self, queue):
        self._client.change_queue(queue, {"max_messages": 1})
        yield
        self._client.change_queue(queue, {"max_messages": 10_000})

    @contextmanager
    def lost_responses(self, queue, seed):
        """Lose the responses to all enqueues of this queue, and to some other writes."""
        rng = random.Random(seed)

        def answer(method, path, _body):
            is_lost = f"/queues/{queue}/messages" in path or rng.random() < 0.2
            return 502 if method == "POST" and is_lost else None

        self._proxy.answer = answer
        yield
        self._proxy.answer = lambda *_: None


class RedisBroker:
    """Shows which failures are Celery's own. It has no full queues and no lost responses."""

    def __init__(self, stack, folder):
        self._server = RedisServer(stack, folder / "broker")
        self._dropped = set()
        self.settings = {"broker_url": self._server.url, "has_dedup_ids": False, "reject_failures": False}
        self.settings["keeps_started_tasks"] = False

    def unsettled(self, events):
        """A task that its pool drops returns after each visibility timeout, forever. It counts for two runs."""
        client = self._server.client
        found = [json.loads(entry)[0] for entry in client.hvals("unacked")]
        found += [json.loads(entry) for queue in QUEUES for entry in client.lrange(queue, 0, -1)]
        runs = Counter((event["id"], event["message"]) for event in events if event["event"] == "start")
        steps = [message["headers"] for message in found if message["headers"]["task"] != "celery.chord_unlock"]
        self._dropped |= {task_id for (task_id, _), count in runs.items() if count >= 2}
        return [headers["id"] for headers in steps if headers["id"] not in self._dropped]

    def dead_letters(self, events):
        return {event["message"]: event["id"] for event in events if event["event"] == "reject"}

    def full_queue(self, *_):
        return nullcontext()

    lost_responses = full_queue
