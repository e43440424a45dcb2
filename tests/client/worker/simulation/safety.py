"""The safety checks: each message ends once and in the right place, attempts match `retries`, and limits hold."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import contextmanager

from msgspec.msgpack import decode

from raftq.client.worker.circuit_breaker import FAILURES_TO_OPEN
from raftq.requests import DIED_ALONE
from tests.client.worker.simulation import plan

#: A call may still begin this long after the cancellation of one of its messages, and this long after the expiry.
CANCELLED_SECONDS, EXPIRED_SECONDS = 1.2, 0.2


class Safety:
    def __init__(self, world):
        self._world, self._check, self._features = world, world.check, world.features
        #: Receipt -> its message.
        self._leased = {}
        #: Receipt -> what the handler has found for this message itself: started, succeeded, failed or unknown.
        self.verdicts = {}
        #: The message numbers and groups of the running calls.
        self._running = Counter()
        #: Group -> the number of its latest finished message.
        self._latest = {}
        #: Cancelled batch -> the id of the last lease before the cancellation.
        self._last_leases = {}
        #: The receipts of messages that have crashed a worker alone. The expiry of such a lease erases that record.
        self._proven = set()

    @contextmanager
    def call(self, process, queue, jobs):
        world, check, messages = self._world, self._check, [message for message, _ in jobs]
        world.trace(process.name, "calls", queue.name, *(f"{each.number}:{each.kind}" for each in messages))
        queue.calls += 1
        process.running[queue.name] += 1
        process.peak |= process.running
        held = [each.number for each in messages]
        if not (queue.size and self._features & {"cancel", "cancel-batch"}):  # a cancellation does not interrupt a list
            held += [each.group for each in messages if each.group]
        self._running.update(held)
        check(len(jobs) <= max(queue.size, 1), "limit", "size")
        check(process.running[queue.name] <= queue.options["concurrency"], "limit", "concurrency")
        check(process.running.total() <= (world.plan.total_concurrency or math.inf), "limit", "total_concurrency")
        check(all(self._running[key] == 1 for key in held), "runs-twice-at-once", held)
        for message, delivery in jobs:
            self._check_start(message, delivery)
            # A message whose lease has expired gets an extra attempt.
            is_last = delivery.failures >= max(queue.options["retries"] + (delivery.nack_reason is None), 1)
            check(len(jobs) == 1 or not is_last, "last-attempt-in-a-list", message)
        if len(jobs) == 1:
            self.verdicts[jobs[0][1].receipt] = "started"
        try:
            yield
        finally:
            process.running[queue.name] -= 1
            self._running.subtract(held)

    def _check_start(self, message, delivery):
        world, check = self._world, self._check
        check(not delivery.lost, "runs-without-lease", message)
        check(delivery.receipt not in self._proven or message.may_be_removed, "runs-proven-poison", message)
        if not self._features & {*plan.DELAYS_RESPONSES, "delete"}:
            check(world.now < (message.cancelled_at or math.inf) + CANCELLED_SECONDS, "runs-cancelled", message)
            expires_at_ms = delivery.expires_at_ms or math.inf
            check(world.node.replica.wall_ms() < expires_at_ms + 1000 * EXPIRED_SECONDS, "runs-expired", message)

    def on_verdict(self, message, delivery, has_failed):
        self.verdicts[delivery.receipt] = "failed" if has_failed else "succeeded"
        message.successes += not has_failed
        if message.group is not None and not delivery.lost and not message.may_be_removed:
            self._check(message.number >= self._latest.get(message.group, 0), "order", message)
            self._latest[message.group] = message.number

    def on_response(self, process, exchange, response):
        """Called with each response of the node, even if the network loses it."""
        world = self._world
        *_, name, verb = exchange.url.partition("?")[0].split("/")
        self._check(response.status != 500, "node-error", response.body)
        if verb == "transactions" and response.status < 300:
            [receipt] = decode(exchange.body)["operations"][0]["ack"]["receipts"]
            self._leased[receipt].leases[receipt] = "ack"
        if verb == "cancel" and "/batches/" in exchange.url and response.status < 300:
            self._last_leases.setdefault(name, world.node.replica.machine._state.cluster.last_lease)
        if response.status != 200 or verb not in ("lease", "ack", "nack", "reject", "release", "extend"):
            world.trace(process.name, exchange.method, exchange.url, response.status)
            return
        items = decode(response.body)["messages" if verb == "lease" else "results"]
        for item in items:
            if verb == "lease":
                self._on_lease(item)
            elif item["status"] == "done" and verb != "extend":
                self._on_settlement(
                    next(each for each in world.plan.queues if each.name == name), item["receipt"], verb
                )
        if world.is_traced:
            detail = "failures" if verb == "lease" else "status"
            world.trace(
                process.name, verb, *(f"{self._leased[each['receipt']].number}/{each.get(detail)}" for each in items)
            )

    def _on_lease(self, item):
        self._leased[item["receipt"]] = message = self._world.plan.messages[item["body"]["number"]]
        message.leases.setdefault(item["receipt"], None)
        message.was_leased.set()
        if DIED_ALONE in (item.get("nack_reason") or ""):
            self._proven.add(item["receipt"])
        self._check(item["fence"] <= self._last_leases.get(message.batch, math.inf), "cancelled-part-leased", message)

    def _on_settlement(self, queue, receipt, verb):
        message, verdict = self._leased[receipt], self.verdicts.get(receipt)
        if verb == "nack" and not message.count("nack"):
            good = [each for each in queue.messages if each.kind == "good" and each.id]
            untried = [
                each for each in good if not (each.successes or each.may_be_removed or each.count("nack", "reject"))
            ]
            message.untried = len({each.group or each.number for each in untried})
        message.leases[receipt] = verb
        self._check(verb != "ack" or verdict in ("succeeded", "unknown"), "acked-without-success", message)
        has_failed = verdict in ("failed", "unknown") or (verdict, message.kind) == ("started", "hangs")
        is_suspect = verb == "reject" and message.count(None)
        self._check(verb in ("ack", "release") or has_failed or is_suspect, "blamed-without-failure", message)

    async def check_ends(self, client):
        """Called when the queues are empty."""
        check, features = self._check, self._features
        dead = Counter(each.body["number"] for each in (await client.peek("dead", limit=500)).messages)
        sent = Counter(each.body for each in (await client.peek("out", limit=500)).messages)
        stops = features & {"stop", "stop-twice"}
        may_expire = features & {*plan.LOSES_LEASES, "poison"} or (stops and "outage" in features)
        for queue in self._world.plan.queues:
            totals = (await client.stats(queue.name))["totals"]
            expired = [each for each in queue.messages if each.count(None)]
            check(may_expire or not totals["expired"], "needless-expiry", expired[:2])
            check("delete" in features or totals["enqueued"] == len(queue.messages), "ends-once", totals)
            check(sent[f"batch {queue.name}"] == bool(queue.batch), "batch-callback", queue)
            for message in queue.messages:
                acks = message.count("ack")
                ends = acks + dead[message.number]
                check(ends == 1 or (message.may_be_removed and not ends), "ends-once", message)
                check(sent[f"after {message.number}"] == acks * message.has_follow_up, "follow-up", message)
                check(sent[f"with {message.number}"] == acks * (message.kind == "transacts"), "transaction", message)
                may_repeat = may_expire or stops or features & {"outage", "delete"}
                check(message.successes < 2 or may_repeat, "succeeded-twice", message)
                self._check_attempts(message, queue.options["retries"], is_dead=dead[message.number])

    def _check_attempts(self, message, retries, is_dead):
        check, features = self._check, self._features
        check(message.count("nack") <= retries, "too-many-attempts", message)
        erased = sum(verb is None and receipt in self._proven for receipt, verb in message.leases.items())
        check(message.crashes <= retries + 2 + erased, "too-many-crashes", message)
        if is_dead and message.kind not in ("rejected", "expires"):
            check(message.count("nack", "reject", None) > retries, "too-few-attempts", message)
        has_failed_request = "unknown" in map(self.verdicts.get, message.leases)
        if is_dead and message.kind == "good" and not features & plan.LOSES_LEASES and not has_failed_request:
            # The dependency fails twice, a breaker opens only after some failures, and a new worker's is closed.
            has_breaker = "breaker" in features and retries >= 2 and not features & {"stop", "stop-twice", "poison"}
            can_open = message.untried >= FAILURES_TO_OPEN * (1 + ("two-workers" in features))
            check("dependency" in features and not (has_breaker and can_open), "good-message-dead", message)
