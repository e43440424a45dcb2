"""The safety checks: each message ends once and in the right place, attempts match `retries`, and limits hold."""

import asyncio
import math
from collections import Counter
from contextlib import contextmanager

from msgspec import json
from msgspec.msgpack import decode

from raftq.client.consuming.delivery import lease_of
from raftq.queues.features.queue_options import OPTIONS
from raftq.requests import DIED_ALONE
from tests.client.fake_nodes import carried_acks
from tests.worker.simulation import plan

#: A call may still begin this long after the cancellation of one of its messages, and this long after the expiry.
CANCELLED_SECONDS, EXPIRED_SECONDS = 1.2, 0.2
#: From the manual: how long a lone attempt without a settlement stops other clusters and its own.
OTHER_CLUSTERS_SECONDS, OWN_CLUSTER_SECONDS = 10, 300
#: With these features, a worker releases messages for other reasons than a lack of slots, or loses them.
RETURNS_MESSAGES = {*plan.FAULTS, "poison", "pauses", "pauses-group", "breaker", "bulk", "capacity"}
#: How often each worker may release a message before its job starts.
RELEASES_MAX = 3


class Safety:
    def __init__(self, world):
        self._world, self._check, self._features = world, world.check, world.features
        #: Receipt -> its message.
        self._leased = {}
        #: Receipt -> the declared settings that its queue lacked at the lease.
        self._lacked = {}
        #: Receipt -> the identity of the cluster that has issued it.
        self._issuers = {}
        #: Receipt -> what the handler has found for this message itself: started, succeeded, failed or unknown.
        self.verdicts = {}
        #: The receipts of the jobs that have failed because their worker was broken.
        self.failed_by_worker = set()
        #: Receipt -> the delivery of a thread that has outlived its job.
        self.interrupted = {}
        #: Receipt -> the number of its calls whose Flask context is still open.
        self.awaiting_teardown = Counter()
        #: The message numbers and groups of the running calls.
        self._running = Counter()
        #: Group -> the number of its latest finished message.
        self._latest = {}
        #: Cancelled batch -> the id of the last lease before the cancellation.
        self._last_leases = {}
        #: The receipts of messages that have crashed a worker alone.
        self._proven = set()
        #: The receipts whose expiry would prove a crash, and the future for the queue of the next such receipt.
        self._lone, self._next_lone = set(), None
        #: Process -> its latest lone attempt, until the cluster responds to its settlement: receipt, cluster, start.
        self._unsettled = {}
        #: The receipts of messages without failures, and message number -> process, queue, time of its first failure.
        self._first_attempts, self._first_failures = set(), {}
        #: The numbers of the rejected messages that no circuit breaker could tell from bad ones.
        self._looked_bad = set()
        #: Queue -> the highest number of the messages that have started.
        self._last_started = Counter()
        #: Message number -> its releases since its last start.
        self._releases = Counter()

    def message_of(self, receipt):
        return self._leased[receipt]

    def next_lone_attempt(self):
        self._next_lone = self._next_lone or asyncio.get_running_loop().create_future()
        return self._next_lone

    def on_child_death(self, receipts):
        if len(receipts) == 1:
            self.verdicts[receipts[0]] = "unknown"

    @contextmanager
    def call(self, process, queue, jobs):
        world, check, messages = self._world, self._check, [message for message, _ in jobs]
        world.trace(process.name, "calls", queue.name, *(f"{each.number}:{each.kind}" for each in messages))
        queue.calls += 1
        process.started_at[queue.name] = world.now
        process.running[queue.name] += 1
        process.peak |= process.running
        held = [each.number for each in messages]
        # A cancelled job is abandoned after a bound, and a list then goes on for its other messages.
        if not (queue.size and "long" in self._features and self._features & {"cancel", "cancel-batch"}):
            held += [each.group for each in messages if each.group]
        self._running.update(held)
        check(len(jobs) <= max(queue.size, 1), "limit", "size")
        check(process.running[queue.name] <= queue.options["concurrency"], "limit", "concurrency")
        in_loop = sum(process.running[each.name] for each in world.plan.queues if not each.processes)
        check(in_loop <= (world.plan.total_concurrency or math.inf), "limit", "total_concurrency")
        # A job that began before a suspension runs on until the next check of its lease.
        check(
            "suspension" in self._features or all(self._running[key] == 1 for key in held), "runs-twice-at-once", held
        )
        self._check_alone(process, queue, jobs)
        if process.sensor:
            process.sensor.check_start(queue)
        for message, delivery in jobs:
            self._check_start(queue, message, delivery)
            world.broken_workers.check_start(process, queue, message, delivery)
            check(message.release in (None, process.release), "runs-in-another-release", message)
            # A message whose lease has expired gets an extra attempt.
            is_last = delivery.failures >= max(queue.options["retries"] + (delivery.nack_reason is None), 1)
            check(len(jobs) == 1 or not is_last, "last-attempt-in-a-list", message)
            has_no_retry = delivery.failures >= queue.options["retries"]
            check(has_no_retry or not delivery.is_last_attempt, "false-last-attempt", message)
            if len(jobs) == 1 and not self._features & {"breaker", *plan.FAULTS}:
                check(delivery.is_last_attempt == has_no_retry, "unannounced-last-attempt", message)
        if len(jobs) == 1:
            self.verdicts[jobs[0][1].receipt] = "started"
        try:
            yield
        finally:
            process.running[queue.name] -= 1
            self._running.subtract(held)

    def _check_alone(self, process, queue, jobs):
        world, (message, delivery) = self._world, jobs[0]
        if delivery.receipt in self._lone:
            self._check(process.running.total() == len(jobs) == 1, "lone-attempt-not-alone", message)
            self._unsettled[process] = delivery, world.cluster_of(queue), process.time()
        elif process in self._unsettled:
            lone, cluster, began = self._unsettled[process]
            seconds = OWN_CLUSTER_SECONDS if cluster is world.cluster_of(queue) else OTHER_CLUSTERS_SECONDS
            is_gone = self._features & {"delete", "suspension"}  # the worker then knows that the lease has ended
            self._check(process.time() >= began + seconds or is_gone, "job-before-lone-settlement", (message, lone))

    def _check_start(self, queue, message, delivery):
        world, check = self._world, self._check
        if message.started_at is None:
            self._check_start_order(queue, message)
        message.started_at = world.now
        del self._releases[message.number]
        check(
            not lease_of(delivery).is_lost and delivery.receipt == next(reversed(message.leases)),
            "runs-without-lease",
            message,
        )
        self._check_declared(queue, message, delivery)
        world.locks.check_start(queue, message)
        check(delivery.receipt not in self._proven or message.may_be_removed, "runs-proven-poison", message)
        if not self._features & {*plan.DELAYS_RESPONSES, "delete"}:
            check(world.now < (message.cancelled_at or math.inf) + CANCELLED_SECONDS, "runs-cancelled", message)
            expires_at_ms = delivery.expires_at_ms or math.inf
            check(
                world.cluster_of(queue).node.replica.wall_ms() < expires_at_ms + 1000 * EXPIRED_SECONDS,
                "runs-expired",
                message,
            )

    def _missing_settings(self, queue):
        info = self._world.cluster_of(queue).node.replica.stale().queue(f"default/{queue.name}")
        present = {OPTIONS[name].setting for name in info.options} if info else set()
        if info and info.settings.max_leased_per_group:
            present.add("max_leased_per_group")
        return queue.declared.keys() - present - {"rate_seconds"}

    def _check_declared(self, queue, message, delivery):
        """From the manual: only a limit of the whole queue may come in the instant after the lease."""
        if lacked := self._lacked.get(delivery.receipt):
            came_late = message.may_be_removed or not self._missing_settings(queue)
            self._check(came_late and "max_leased_per_group" not in lacked, "runs-without-setting", (lacked, message))

    def _check_start_order(self, queue, message):
        """With one worker and one slot, first attempts start in enqueue order."""
        shared_slots = queue.processes or self._world.plan.total_concurrency
        has_one_slot = 1 in (queue.options["concurrency"], shared_slots) and "two-workers" not in self._features
        keeps_order = message.group is None and not self._features & RETURNS_MESSAGES and not self._world.plan.deploys
        if has_one_slot and keeps_order:
            self._check(message.number >= self._last_started[queue.name], "start-order", message)
            self._last_started[queue.name] = message.number

    def _check_releases(self, queue, message):
        """A message is not leased and released in a circle, and releases use little of a rate."""
        if self._features & RETURNS_MESSAGES or self._world.is_probing:
            return
        if self._world.broken_workers.anyone_stands_back(queue):
            return
        workers = 1 + ("two-workers" in self._features)
        self._releases[message.number] += 1
        if self._world.plan.deploys:  # the delay doubles, and the other release gets the job once after each refusal
            allowed = RELEASES_MAX * workers + 2 * math.log2(1 + self._world.now / 10)
            self._check(self._releases[message.number] <= allowed, "released-again-and-again", message)
            return
        self._check(self._releases[message.number] <= RELEASES_MAX * workers, "released-again-and-again", message)
        if queue.has_slow_rate:
            released = sum(each.count("release") for each in queue.messages)
            self._check(released <= 2 * workers + queue.calls / 3, "releases-use-the-rate", (released, queue.calls))

    def check_notices(self, jobs):
        """Called at the end of a call's work. The worker knows of each cancellation that is over a second old."""
        for message, delivery in jobs if not self._features & {*plan.DELAYS_RESPONSES, "delete"} else ():
            is_old = self._world.now > (message.cancelled_at or math.inf) + CANCELLED_SECONDS
            self._check(lease_of(delivery).is_cancelled or not is_old, "cancellation-unnoticed", message)

    def on_verdict(self, message, delivery, has_failed):
        self.verdicts[delivery.receipt] = "failed" if has_failed else "succeeded"
        message.successes += not has_failed
        receipt_is_current = delivery.receipt == next(reversed(message.leases))
        if message.group is not None and not message.may_be_removed and not delivery.lost and receipt_is_current:
            self._check(message.number >= self._latest.get(message.group, 0), "order", message)
            self._latest[message.group] = message.number

    def on_response(self, process, exchange, response):
        """Called with each response of the node, even if the network loses it."""
        world = self._world
        *_, name, verb = exchange.url.partition("?")[0].split("/")
        queue = next((each for each in world.plan.queues if each.name == name), None)
        self._check(response.status != 500, "node-error", response.body)
        self._check(b"hunter2" not in (exchange.body or b""), "secret-stored", exchange.body)
        if verb == "transactions" and response.status < 300:
            [receipt] = decode(exchange.body)["operations"][0]["ack"]["receipts"]
            self._leased[receipt].leases[receipt] = "ack"
            self._on_lease_end(process, receipt)
        if verb == "cancel" and "/batches/" in exchange.url and response.status < 300:
            self._last_leases.setdefault(name, world.cluster_of(queue).node.replica.machine._state.cluster.last_lease)
        if verb == "cancel" and "/messages/" in exchange.url and response.status < 300:
            cancelled_in = exchange.url.split("/")[-4]
            for message in next(each for each in world.plan.queues if each.name == cancelled_in).messages:
                message.is_marked |= message.id == name and decode(response.body)["state"] == "leased"
        if receipts := carried_acks(exchange):
            self._on_carried_acks(process, queue, exchange, response, receipts)
        if response.status != 200 or verb not in ("lease", "ack", "nack", "reject", "release", "extend"):
            world.trace(process.name, exchange.method, exchange.url, response.status)
            return
        items = decode(response.body)["messages" if verb == "lease" else "results"]
        cluster = response.headers.get("Rq-Cluster")
        for item in items:
            issuer = self._issuers.setdefault(item["receipt"], cluster)
            self._check(issuer == cluster, "receipt-of-another-cluster", (verb, item))
            if verb == "lease":
                self._on_lease(item)
                world.broken_workers.on_lease(process, queue, item["receipt"], self._leased[item["receipt"]])
                if process.sensor:
                    process.sensor.check_lease(queue)
                if queue.declared:
                    self._lacked.setdefault(item["receipt"], self._missing_settings(queue))
            elif verb != "extend" or item["status"] != "done":
                self._on_lease_end(process, item["receipt"])
                if b"made no progress" in exchange.body:
                    message = self._leased[item["receipt"]]
                    self._check(message.kind == "stalls", "stalls-with-progress", message)
                if item["status"] == "done":
                    self._on_settlement(process, queue, item["receipt"], verb)
            elif b"expiry_reason" in exchange.body and decode(exchange.body).get("expiry_reason"):
                world.trace(process.name, "records a lone attempt")
                self._lone.add(item["receipt"])
                self._check_suspect(item["receipt"])
                if (waiter := self._next_lone) is not None:
                    self._next_lone = None
                    waiter.set_result(queue)
        if world.is_traced:
            detail = "failures" if verb == "lease" else "status"
            world.trace(
                process.name, verb, *(f"{self._leased[each['receipt']].number}/{each.get(detail)}" for each in items)
            )

    def _check_suspect(self, receipt):
        """Only a message with an expired lease may stop a worker."""
        message = self._leased[receipt]
        earlier = [verb for each, verb in message.leases.items() if each != receipt]
        is_in_doubt = self._features & {*plan.DELAYS_RESPONSES, "delete"}
        self._check(None in earlier or is_in_doubt, "ordinary-failure-stops-worker", message)

    def _on_carried_acks(self, process, queue, exchange, response, receipts):
        self._check(not decode(exchange.body)["wait_seconds"], "ack-behind-long-poll", receipts)
        body = (decode if response.status == 200 else json.decode)(response.body or b"{}")  # empty: a disconnect
        for item in body.get("acked", ()):
            is_issuer = self._issuers[item["receipt"]] == response.headers.get("Rq-Cluster")
            self._check(is_issuer, "receipt-of-another-cluster", item)
            self._world.trace(process.name, "ack with lease", self._leased[item["receipt"]].number, item["status"])
            self._on_lease_end(process, item["receipt"])
            if item["status"] == "done":
                self._on_settlement(process, queue, item["receipt"], "ack")

    def _on_lease(self, item):
        self._leased[item["receipt"]] = message = self._world.plan.messages[item["body"]["number"]]
        message.leases.setdefault(item["receipt"], None)
        message.was_leased.set()
        if not item.get("failures"):
            self._first_attempts.add(item["receipt"])
        if DIED_ALONE in (item.get("nack_reason") or ""):
            self._proven.add(item["receipt"])
        self._check(item["fence"] <= self._last_leases.get(message.batch, math.inf), "cancelled-part-leased", message)

    def _looks_bad(self, process, queue, message):
        """Return whether the message had failed before this outage, in which no new message has failed here yet."""
        since = self._world.dependency_down_since
        *_, failed_at = self._first_failures.get(message.number, [-math.inf])
        return failed_at < since + 0.1 and not any(
            where is process and which is queue and since + 0.1 <= at < message.started_at - 0.5
            for where, which, at in self._first_failures.values()
        )

    def _on_lease_end(self, process, receipt):
        if process in self._unsettled and lease_of(self._unsettled[process][0]).receipt == receipt:
            del self._unsettled[process]

    def _on_settlement(self, process, queue, receipt, verb):
        message, verdict = self._leased[receipt], self.verdicts.get(receipt)
        if verdict in ("failed", "unknown") and verb != "ack" and receipt in self._first_attempts:
            self._first_failures.setdefault(message.number, (process, queue, self._world.now))
        if verb == "reject" and message.started_at is not None and self._looks_bad(process, queue, message):
            self._looked_bad.add(message.number)
        self._check(verb != "ack" or not self.awaiting_teardown[receipt], "ack-before-teardown", message)
        is_repeated = message.leases[receipt] == verb
        message.leases[receipt] = verb
        self._world.broken_workers.on_settlement(queue, receipt, verb)
        if verb == "release" and not is_repeated:
            self._check_releases(queue, message)
        self._check(receipt not in self.interrupted or self.interrupted[receipt].lost, "not-told", message)
        self._check(verb != "ack" or verdict in ("succeeded", "unknown"), "acked-without-success", message)
        is_only_cancelled = self._features.intersection(plan.FAULTS) <= {"cancel", "cancel-batch"}
        may_be_unfinished = self._features & {"long", "hangs", "poison", "bad-results"} or queue.processes
        is_undone = verb == "release" and verdict == "succeeded" and message.cancelled_at is not None
        self._check(not (is_undone and is_only_cancelled) or may_be_unfinished, "finished-work-undone", message)
        has_failed = verdict in ("failed", "unknown") or (verdict == "started" and message.kind in ("hangs", "stalls"))
        is_suspect = verb == "reject" and message.count(None)
        self._check(verb in ("ack", "release") or has_failed or is_suspect, "blamed-without-failure", message)

    async def check_ends(self):
        """Called when the queues are empty."""
        check, features = self._check, self._features
        stops = features & {"stop", "stop-twice"}
        may_expire = features & {*plan.LOSES_LEASES, "poison"} or (stops and "outage" in features)
        for queue in self._world.plan.queues:
            client = self._world.client_of(queue)
            dead = await self._count_dead_letters(client, queue)
            sent = Counter(each.body for each in (await client.peek("out", limit=500)).messages)
            if "results" in features:
                await self._check_results(client, queue)
            totals = (await client.stats(queue.name))["totals"]
            expired = [each for each in queue.messages if each.count(None)]
            check(may_expire or not totals["expired"], "needless-expiry", expired[:2])
            check("delete" in features or totals["enqueued"] == len(queue.messages), "ends-once", totals)
            check(sent[f"batch {queue.name}"] == bool(queue.batch), "batch-callback", queue)
            for message in queue.messages:
                acks = message.count("ack")
                ends = acks + dead[message.number]
                check(ends == 1 or (message.may_be_removed and not ends), "ends-once", message)
                continues = message.has_follow_up and not message.is_marked
                check(sent[f"after {message.number}"] == acks * continues, "follow-up", message)
                check(sent[f"with {message.number}"] == acks * (message.kind == "transacts"), "transaction", message)
                may_repeat = may_expire or stops or features & {"outage", "delete", "child-dies", "failed-start"}
                check(message.successes < 2 or may_repeat, "succeeded-twice", message)
                self._check_attempts(message, queue.options["retries"], is_dead=dead[message.number])

    async def _count_dead_letters(self, client, queue):
        name = f"{queue.name}.dead" if self._world.plan.has_implicit_dead_letters else "dead"
        letters = (await client.peek(name, limit=500)).messages if await client.queues(prefix=name) else []
        return Counter(each.body["number"] for each in letters)

    async def _check_results(self, client, queue):
        acked = [each for each in queue.messages if each.count("ack") and not each.may_be_removed]
        for message, job in zip(acked, await client.jobs(queue.name, [each.id for each in acked]), strict=True):
            settles_itself = message.kind in ("acks", "transacts")
            is_dropped = message.has_bad_result(self._features) and not settles_itself
            result = None if settles_itself or is_dropped else message.result
            self._check(bool(job.reason) == is_dropped, "wrong-result", (job.reason, message))
            self._check((job.state, job.result) == ("acked", result), "wrong-result", (job.result, message))

    def _check_attempts(self, message, retries, is_dead):
        check = self._check
        ends_with_nack = "no-retries" in self._features
        check(message.count("nack") <= retries + ends_with_nack, "too-many-attempts", message)
        check(message.crashes <= retries + 2, "too-many-crashes", message)
        if message.kind == "rejected" and not self._features & {"hangs", "poison", *plan.FAULTS}:
            excused = len(self.failed_by_worker.intersection(message.leases))
            check(message.count("nack") <= excused, "rejected-message-retried", message)
        if is_dead and message.kind not in ("rejected", "expires"):
            check(message.count("nack", "reject", None) > retries, "too-few-attempts", message)
        if is_dead and message.kind == "good":
            check(self._may_die(message, retries), "good-message-dead", message)

    def _may_die(self, message, retries):
        """The only ways in which a good message becomes a dead letter, according to docs/writing-jobs/outages.md."""
        features = self._features
        if any(verb is None and receipt in self._lone for receipt, verb in message.leases.items()):
            return True  # the lease of its lone attempt has expired
        if message.count("nack", None) >= plan.FAILURES_MAX and "erratic" not in features:
            return True
        last = next((receipt for receipt, verb in message.leases.items() if verb == "reject"), None)
        if last in self.failed_by_worker:
            return True  # `BrokenWorkers` has checked that the worker could have no proof
        if self.verdicts.get(last) == "unknown":
            return True  # its last job has failed, since its own request failed or its child process died
        # Even with a circuit breaker, an outage of the dependency may cost one retry.
        others = message.count(None) + sum(self.verdicts.get(each) == "unknown" for each in message.leases)
        is_protected = "breaker" in features and retries - others >= 1 and message.number not in self._looked_bad
        return self.verdicts.get(last) == "failed" and "dependency" in features and not is_protected
