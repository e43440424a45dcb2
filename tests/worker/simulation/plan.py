"""What a seed does: its features, and the queues and messages that follow from them.

A new handler option or queue setting needs only a row in HANDLER_OPTIONS or QUEUE_SETTINGS.
"""

import asyncio
from dataclasses import dataclass, field
from random import Random
from typing import Any

from raftq.worker.options import QUEUE_SETTINGS as DECLARABLE

GRACE_SECONDS, TIMEOUT_SECONDS, PAUSE_SECONDS, BACKOFF_SECONDS, EXPIRES_SECONDS = 3.0, 5.0, 1.0, 0.5, 2.0
#: The duration of a slow job, which is longer than the short leases.
SLOW_SECONDS = 8.0
#: With `stalls`: the progress timeout, and the interval between two heartbeats of a job.
PROGRESS_SECONDS, HEARTBEAT_SECONDS = 3.0, 2.0
#: With `executors`: how long a thread outlives its job. The last is longer than a lock waits.
THREAD_SECONDS = [0.5, 0.5, 8.0, 8.0, 40.0, 40.0, 40.0, 700.0]
#: With `capacity`: from this time on, the capacity function allows all jobs.
CAPACITY_SECONDS = 60.0
#: With `broken-worker`: when that worker is repaired, and the retries, which outlast the first proof.
BROKEN_SECONDS, BROKEN_RETRIES = 40.0, 5
#: Longer than the shortest lease, which must therefore be extended meanwhile.
CLEANUP_SECONDS = 7.0
#: The durations of long jobs, and the lease of their queues. Lists take only minutes, since their calls poll.
LONG_SECONDS, HOURS_SECONDS, LONG_LEASE_SECONDS = [70.0, 200.0, 500.0], 7200.0, [30.0, 120.0]
#: Faults begin before this time, unless they wait for a lone attempt.
FAULT_SECONDS = 10.0
#: With `slow-rate`: the interval between two leases of the second queue, and the duration of the first queue's jobs.
RATE_SECONDS = 12.0
BUSY_SECONDS = 10.0
#: With `gaps`: how long a wave of the first queue's jobs takes all slots, and how long they are then idle.
WAVE_SECONDS, GAP_SECONDS = [1.5, 4.0], [0.3, 1.0, 2.0]
WAVES_MIN = 25
#: With `deploys`: the releases of the program, and the times between two steps of a deployment.
RELEASES, RELEASE_SECONDS = ("old", "new"), [0.5, 3.0, 15.0, 35.0]
#: With these features, nothing is deployed: a job could wait for its release for an hour, and then rightly fail.
OUTLASTS_DEPLOYMENTS = frozenset({"long", "slow-rate", "gaps", "slow-start", "breaker"})
#: From the manual: the default `max_failures`.
FAILURES_MAX = 20

#: Option -> the feature that switches it on (None: always on), and its values. A handler gets the options that its
#: decorator accepts.
HANDLER_OPTIONS = {
    "concurrency": (None, [1, 2, 3, 4]),
    "retries": (None, [0, 1, 2, 3]),
    "lease_seconds": (None, [3.0, 6.0, 30.0]),
    "backoff_seconds": (None, [BACKOFF_SECONDS, lambda attempt, _: BACKOFF_SECONDS * 2 ** (attempt - 1)]),
    "timeout_seconds": ("hangs", [TIMEOUT_SECONDS]),
    "progress_timeout_seconds": ("stalls", [PROGRESS_SECONDS]),
    "circuit_breaker_seconds": ("breaker", [60.0]),
    "retry_on": ("retry-on", [OSError, lambda error: not isinstance(error, KeyError)]),
    "dead_letter_queue": ("retry-on", ["dead"]),
    "prefetch": ("prefetch", [0, 10, 50]),
    "wait_seconds": ("wait", [0.5, 2.0]),
    "keep_log": ("logs", [True]),
    "result_seconds": ("results", [86_400.0]),
}
#: Option -> why it has no row.
OTHER_HANDLER_OPTIONS = {
    "process": "the feature `processes` sets it",
    "kind": "the feature `tasks` sets it",
    "groups": "not simulated: the checks assume that each worker may lease each message",
    **dict.fromkeys(
        ("strict_order", "max_leased_per_group", "fair", "max_leased", "rate_limit", "rate_seconds"),
        "the feature `declared` sets it",
    ),
}
QUEUE_SETTINGS = {
    "dead_letter_queue": (None, ["dead"]),
    "max_leased": ("max-leased", range(1, 9)),
    "max_leased_per_group": ("ordered", [1]),
    "rate_limit": ("rate", [20]),
    "result_seconds": ("results", [86_400.0]),
}
SHAPES = {
    "tasks": "the handlers that take single jobs are tasks",
    "declared": "the handlers declare the limits of their queues, and nobody else sets them",
    "strict": "with `declared` and `ordered`, the handlers declare strict_order, and an operator skips failed jobs",
    "fair": "with `declared` and `ordered`, the handlers declare that their queues are fair",
    "untyped": "with `tasks`, each call has a decimal whose type only its message names",
    "deploys": "with `tasks` or `unlimited`, releases are deployed and rolled back, and some jobs fit only one of them",
    "retry-later": "flaky jobs raise RetryLater",
    "returns-retry": "jobs return their RetryLater, Rejected or PauseQueue instead of raising it",
    "flask": "the workers run in an application context of Flask, and have a middleware",
    "bad-results": "some results that no batch needs cannot be stored",
    "numpy": "results are numbers of NumPy",
    "reuses": "results are buffers, which the program overwrites as soon as the job has returned",
    "refused-acks": "the jobs of the kind `rejected` raise the refusal of their own ack's result instead",
    "bulk": "the handlers take lists",
    "returns": "bulk handlers return their exceptions",
    "named": "with `returns`, bulk handlers return a BulkResult",
    "stops": "with `returns` and `named`, bulk handlers stop at a pause, and do not name the other messages",
    "chunks": "with `returns` and `named`, bulk handlers name some failures in a result that they drop",
    "two-queues": "each worker serves two queues",
    "two-clusters": "each worker serves two queues, in different clusters",
    "long": "a few jobs take minutes or hours",
    "processes": "the handler of the first queue runs in child processes",
    "slow-start": "child processes take seconds or minutes to start",
    "cleanup": "a stopping worker interrupts the jobs in its child processes before it kills them",
    "recycle": "child processes are replaced after a few jobs",
    "broken-connection": "a timeout in a child process leaves a database connection unusable",
    "two-workers": "two workers run",
    "broken-worker": "with `two-workers`, the older one fails each single job of the first queue, until it is repaired",
    "total": "the workers have a total_concurrency",
    "late-queue": "the workers start before their queues exist",
    "trickle": "messages arrive five at a time",
    "bursts": "requests reach the node together, so that those of two workers share a round",
    "batch": "the messages of each queue are a batch with a callback",
    "chain": "every third message has a follow-up message",
    "checkpoints": "ordinary jobs save a checkpoint and report progress",
    "threads": "a job that is interrupted goes on, like a thread, and asks whether it still has its messages",
    "executors": "a job that hangs or stalls leaves a call in an executor, which must keep the job's lock",
    "capacity": "the workers have a capacity function, whose values swing and fail",
    "uninterruptible": "a cancellation does not interrupt a job, as in a thread, and every second job checks for it",
    "swallows": "a job that is interrupted returns",
    "erratic": "a poison message raises an ordinary error at every second attempt",
    "quick-first": "the first queue has many instant jobs, and then slow ones",
    "slow-rate": "with `two-queues` and `total`, the second queue has a low rate limit, and the first long jobs",
    "group-rate": "with `slow-rate`, the limit is that of a group",
    "gaps": "with `two-queues`, waves of the first queue's jobs take all slots, with idle gaps between them",
    "periodic": "with `gaps` and `slow-rate`, the waves have the period of the rate limit",
    "implicit-dead": "unless tasks or `no-retries` need it, nobody sets a `dead_letter_queue`",
    "no-retries": "the handlers have no `retries`, so the queue's `max_failures` applies",
    "unlimited": "with `no-retries` and `implicit-dead`, nothing limits the failures, so an invalid body waits",
}
#: The kinds of message besides "good".
KINDS = {
    "flaky": "fails at its first attempt",
    "bad": "always fails",
    "rejected": "raises Rejected, or with `retry-on` an exception that is not retried",
    "hangs": "times out at its first attempt",
    "stalls": "stops its heartbeats at its first attempt, unless it is in a list. All other jobs send heartbeats",
    "slow": "takes longer than a short lease",
    "pauses": "pauses its queue once",
    "pauses-group": "pauses its group once",
    "acks": "is acked by the handler",
    "nacks": "is nacked by the handler",
    "transacts": "is acked in a transaction",
    "poison": "kills the worker, or its child process",
    "expires": "has expires_seconds",
}
#: Each fault strikes twice. See `faults.py`.
FAULTS = (
    "lossy", "unanswered", "silent-node", "outage", "partition", "kill", "stop", "stop-twice", "pause", "cancel",
    "cancel-batch", "delete", "dependency", "suspension", "child-dies", "failed-start", "proxy", "new-cluster",
)  # fmt: skip
#: The faults that may make any lease expire.
LOSES_LEASES = frozenset({"kill", "partition", "unanswered", "silent-node", "suspension", "proxy", "new-cluster"})
#: The faults that keep a worker from learning news in time.
DELAYS_RESPONSES = frozenset(
    {"lossy", "unanswered", "silent-node", "outage", "partition", "suspension", "proxy", "new-cluster"}
)

FEATURES = {*SHAPES, *KINDS, *FAULTS} | {name for name, _ in (HANDLER_OPTIONS | QUEUE_SETTINGS).values() if name}
#: The shares of the features in the seeds that search among handlers with shared slots.
SHARED_SLOTS = (
    dict.fromkeys(("gaps", "two-queues", "total"), 1.0)
    | dict.fromkeys(("prefetch", "group-rate", "periodic", "bad"), 0.5)
    | dict.fromkeys(("slow-rate", "no-retries", "two-workers", "flaky"), 0.3)
    | dict.fromkeys(("rate", "max-leased", "ordered", "kill", "poison"), 0.15)
)


def features_of(seed):
    """Each feature has its own random number, so that a new row changes few seeds."""
    share = Random(seed).choice([0.1, 0.2, 0.35])
    shares = {
        "bulk": 0.5,
        "tasks": 0.5,
        "returns": 0.5,
        "named": 0.5,
        "stops": 0.5,
        "chunks": 0.5,
        "long": share / 3,
        "bursts": 0.0,  # only on request, since it needs two workers that take single jobs
        "new-cluster": 0.0,  # only on request, since the checks of lone attempts know nothing of lost leases
        "two-clusters": share / 2,
    }
    shares |= dict.fromkeys(("slow-start", "recycle", "child-dies", "failed-start", "cleanup"), 0.5)  # for `processes`
    shares |= dict.fromkeys(("threads", "swallows", "erratic", "deploys", "strict", "executors"), 0.5)
    costly = "quick-first", "slow-rate", "group-rate", "no-retries", "gaps", "periodic", "unlimited"
    shares |= dict.fromkeys(costly, 0.0)
    if Random(f"{seed}/shared slots").random() < 0.2:
        share = 0.02  # most other features excuse releases, or change the order
        shares = SHARED_SLOTS
    return {name for name in FEATURES if Random(f"{seed}/{name}").random() < shares.get(name, share)}


@dataclass
class Message:
    number: int
    kind: str
    group: str | None = None
    batch: str | None = None
    #: The only release that can run the job, if any.
    release: str | None = None
    has_follow_up: bool = False
    id: str | None = None
    may_be_removed: bool = False
    cancelled_at: float | None = None
    #: True if the node has cancelled it during a lease, even if that response was lost.
    is_marked: bool = False
    has_paused: bool = False
    has_checkpoint: bool = False
    #: If not 0, the duration of its job.
    long_seconds: float = 0.0
    #: If not 0, how long a thread outlives its job when that hangs or stalls.
    thread_seconds: float = 0.0
    started_at: float | None = None
    successes: int = 0
    crashes: int = 0
    #: Receipt -> the verb that has ended this lease. None: the lease is open, or has expired.
    leases: dict[str, str | None] = field(default_factory=dict)
    was_leased: asyncio.Event = field(default_factory=asyncio.Event, repr=False)

    @property
    def result(self):
        """Some jobs have no result, so that acks with and without one share a request."""
        return self.number if self.number % 3 else None

    def has_bad_result(self, features):
        return "bad-results" in features and self.number % 6 == 1 and self.batch is None

    def count(self, *verbs):
        return sum(verb in verbs for verb in self.leases.values())


@dataclass
class QueuePlan:
    name: str
    #: The size of a list, or 0 for an ordinary handler.
    size: int
    call_seconds: float
    options: dict[str, Any]
    settings: dict[str, Any]
    batch: str | None
    messages: list[Message] = field(default_factory=list, repr=False)
    calls: int = 0
    #: The number of child processes of each worker, or 0 if the handler runs in the event loop.
    processes: int = 0
    is_task: bool = False
    has_untyped_argument: bool = False
    has_broken_worker: bool = False
    #: Those of `settings` that only the handler declares.
    declared: dict[str, Any] = field(default_factory=dict)

    @property
    def definition(self):
        """The settings that the producer gives the queue."""
        return {name: value for name, value in self.settings.items() if name not in self.declared}

    @property
    def has_slow_rate(self):
        return "rate_seconds" in self.settings


class Plan:
    def __init__(self, seed, features):
        self._seed, self._features = seed, features
        #: All messages, by number.
        self.messages = []
        self.total_concurrency = Random(seed).randint(1, 4) if "total" in features else None
        has_no_failure_limit = {"unlimited", "no-retries", "implicit-dead"} <= features and "tasks" not in features
        self.is_unlimited = has_no_failure_limit and not features & {"rate", "slow-rate"}
        needs_dead_letter_queue = features & {"tasks", "no-retries"} and not self.is_unlimited
        self.has_implicit_dead_letters = "implicit-dead" in features and not needs_dead_letter_queue
        self.queues = [self._queue(name) for name in "ab"[: 1 + bool(features & {"two-queues", "two-clusters"})]]
        self.deploys = any(message.release for message in self.messages)

    def add(self, queue, kind):
        self.messages.append(message := Message(len(self.messages), kind))
        queue.messages.append(message)
        return message

    def _queue(self, name):
        rng, features = Random(f"{self._seed}/{name}"), self._features
        size = rng.choice([4, 20, 50] if name == "a" else [0, 10]) * ("bulk" in features)
        options, settings = self._choose(name, HANDLER_OPTIONS), self._choose(name, QUEUE_SETTINGS)
        if self.has_implicit_dead_letters:
            options.pop("dead_letter_queue", None)
            del settings["dead_letter_queue"]
        batch = name if features & {"batch", "cancel-batch"} else None
        queue = QueuePlan(name, size, rng.choice([0.01, 0.2, 1.0]), options, settings, batch)
        queue.is_task = "tasks" in features and not size and "no-retries" not in features
        queue.has_untyped_argument = queue.is_task and "untyped" in features
        common = "flaky", "slow", "expires", "stalls", *["hangs"] * ("executors" in features)
        shares = {kind: rng.choice([0.03, 0.25] if kind in common else [0.01, 0.05]) for kind in KINDS}
        for index in range(rng.randint(15, 40) + 2 * size):
            kinds = [kind for kind, share in shares.items() if rng.random() < share and kind in features]
            message, group = self.add(queue, [*kinds, "good"][0]), f"{name}{rng.randrange(8)}"
            message.group = group if "ordered" in features else None
            message.has_follow_up = "chain" in features and index % 3 == 0
            message.batch = None if message.has_follow_up else batch
            message.may_be_removed = message.kind == "expires"
            if "executors" in features and message.kind in ("hangs", "stalls"):
                message.thread_seconds = Random(f"{self._seed}/{message.number}/thread").choice(THREAD_SECONDS)
        if (queue.is_task or self.is_unlimited) and "deploys" in features and not features & OUTLASTS_DEPLOYMENTS:
            releases = Random(f"{self._seed}/{name}/releases")
            for message in queue.messages:
                message.release = releases.choice([None, None, None, *RELEASES])
        if name == "a" and "processes" in features:
            queue.processes = rng.randint(1, 3)
        if "long" in features and "hangs" not in features:
            self._make_long(queue, rng)
        if "no-retries" in features:
            options |= {"retries": FAILURES_MAX - 1, "backoff_seconds": 0.0}
        if name == "a" and {"broken-worker", "two-workers"} <= features and not size and "breaker" not in features:
            self._add_backlog_for_broken_worker(queue)
        if name == "a" and "quick-first" in features:
            self._add_quick_then_slow(queue, rng)
        if "slow-rate" in features:
            self._limit_rate(queue)
        if "gaps" in features:
            self._make_waves(queue, rng)
        if "declared" in features and "group_rate_limit" not in settings:
            self._declare(queue)
        return queue

    def _declare(self, queue):
        if "ordered" in self._features:
            switches = {"strict_order": "strict", "fair": "fair"}
            queue.settings |= {name: True for name, feature in switches.items() if feature in self._features}
        queue.declared = {name: value for name, value in queue.settings.items() if name in DECLARABLE}

    def _add_backlog_for_broken_worker(self, queue):
        queue.has_broken_worker = True
        queue.call_seconds = 0.5
        queue.options["retries"] = max(queue.options["retries"], BROKEN_RETRIES)
        for number in range(30):
            self.add(queue, "good").group = f"a{number % 8}" if "ordered" in self._features else None

    def _add_quick_then_slow(self, queue, rng):
        queue.call_seconds = 0.0
        for _ in range(rng.randint(300, 600)):
            self.add(queue, "good")
        for _ in range(40):
            self.add(queue, "good").long_seconds = 1.5

    def _limit_rate(self, queue):
        if queue.name == "b":
            limit = {"rate_limit": 1}
            if "group-rate" in self._features:
                limit = {"group_rate_limit": 1, "max_leased_per_group": 1}
                for message in queue.messages:
                    message.group = "b0"
            queue.settings |= limit | {"rate_seconds": RATE_SECONDS}
            return
        queue.options["concurrency"] = self.total_concurrency or 1
        for message in queue.messages:
            message.long_seconds = BUSY_SECONDS

    def _make_waves(self, queue, rng):
        if queue.name == "a":
            queue.options["concurrency"] = (self.total_concurrency or 1) + rng.randrange(2)
            seconds = rng.choice(WAVE_SECONDS)
            while len(queue.messages) < WAVES_MIN * (self.total_concurrency or 1):
                self.add(queue, "good")
            for message in queue.messages:
                message.long_seconds = seconds
            return
        queue.call_seconds = rng.choice([0.01, 0.01, 1.0])  # the longer jobs fill the gaps
        if "no-retries" in self._features:  # so that retries arrive during the waves
            queue.options["backoff_seconds"] = None
            queue.settings["backoff"] = {"initial_seconds": BACKOFF_SECONDS, "max_seconds": BACKOFF_SECONDS}

    def _make_long(self, queue, rng):
        queue.options["lease_seconds"] = rng.choice(LONG_LEASE_SECONDS)
        poison = [message for message in queue.messages if message.kind == "poison"]
        good = [message for message in queue.messages if message.kind == "good"]
        for message in [*poison[: rng.randrange(2)], *good[:1], *rng.sample(good, min(len(good), 1))]:
            message.long_seconds = rng.choice(LONG_SECONDS[: 1 if queue.size or message.kind == "poison" else None])
        is_cheap = not self._features & {"bulk", "breaker", "processes", "poison", "two-queues", "two-clusters"}
        if good and is_cheap and queue.options["lease_seconds"] == LONG_LEASE_SECONDS[-1]:
            good[0].long_seconds = HOURS_SECONDS

    def _choose(self, queue, table):
        return {
            name: Random(f"{self._seed}/{queue}/{name}").choice(values)
            for name, (feature, values) in table.items()
            if feature is None or feature in self._features
        }
