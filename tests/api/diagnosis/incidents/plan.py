"""Generates a service and its incident from a seed. Nothing here may depend on the thresholds of the rules."""

import math
from dataclasses import dataclass
from random import Random

INCIDENTS = ("handler", "tenant", "share", "crash loop", "version", "slower", "misspelt signals", "no signals")
HEALTHY = ("retries", "deployment", "killed worker", "burst", "rate limit", "long jobs", "usual timeouts", "waits")
WAITS = ("misspelt signals", "no signals", "usual timeouts", "waits")
EXCEPTIONS = ("handler", "tenant", "share", "version")


@dataclass
class Plan:
    """One queue. Times are in seconds."""

    queue: str
    event: str
    worker: str
    rate: float
    #: Each handler's share of the jobs, and its median duration. An incident of one handler affects the first.
    weights: list[float]
    durations: list[float]
    names_handlers: bool
    #: Celery acks a task that has raised an exception, unless the application rejects it.
    acks_failures: bool
    workers: int
    lease: int
    max_failures: int
    usual_failures: float
    #: The share of the attempts that the incident affects: of the first handler, or of all handlers.
    share: float
    slowdown: float
    timeout: float
    usual_timeouts: float
    start: float
    #: If set, the node loses its memory this long after the first affected attempt.
    restart_after: float | None

    @property
    def blind_spot(self) -> str | None:
        """Why the node lacks the facts for this incident, if it does."""
        if self.event in EXCEPTIONS and self.acks_failures:
            return "Celery acks the failures"
        if self.event in ("handler", "version") and not self.names_handlers and self.weights[0] * self.share < 0.2:
            return "a small handler that only the body names"
        if self.event in ("slower", "no signals") and self.restart_after is not None:
            return "the restart has erased what was usual"
        return None


def generate(seed: int) -> list[Plan]:
    """Every third seed is healthy. A fifth of the others have two incidents, and a fifth have a restart."""
    rng = Random(seed)
    rate = _log_uniform(rng, 1 / 600, 100)
    if seed % 3 == 0:
        return [_plan(rng, "jobs", rng.choice(HEALTHY), rate)]
    plans = [_plan(rng, "jobs", rng.choice(INCIDENTS), rate)]
    variant = rng.random()
    if variant < 0.2:
        plans.append(_plan(rng, "mails", rng.choice(INCIDENTS), rate))
        plans[0].start = plans[1].start = max(plan.start for plan in plans)
    elif variant < 0.4:
        plans[0].restart_after = rng.uniform(1, 40)
    return plans


def _plan(rng: Random, queue: str, event: str, rate: float) -> Plan:
    worker = rng.choice(("raftq", "http") if event in WAITS else ("raftq", "celery", "sqs", "http"))
    weights = [_log_uniform(rng, 1, 10) for _ in range(rng.choice((1, 1, 2, 3, 8)))]
    duration = _log_uniform(rng, 0.2, min(60, 50 / rate))
    if event == "long jobs":
        duration = _log_uniform(rng, 120, 3600)
        rate = min(rate, 50 / duration)
    timeout = max(30, _log_uniform(rng, 1, 30) / rate)
    return Plan(
        queue=queue,
        event=event,
        worker=worker,
        rate=rate,
        weights=[weight / sum(weights) for weight in weights],
        durations=[duration * _log_uniform(rng, 0.5, 2) for _ in weights],
        names_handlers=worker in ("raftq", "celery") or rng.random() < 0.5,
        acks_failures=worker == "celery" and rng.random() < 0.5,
        workers=rng.choice((1, 2, 4, 8)),
        lease=max(30, round(8 * duration)) if worker in ("sqs", "http") else 30,
        max_failures=rng.choice((5, 7, 20)),
        usual_failures=0.02 if event == "retries" else rng.choice((0, 0.005, 0.02)),
        share=rng.choice((0.2, 0.3, 0.5, 1.0) if event in ("handler", "version") else (0.2, 0.3, 0.5)),
        slowdown=_log_uniform(rng, 5, 30),
        timeout=timeout,
        usual_timeouts=rng.uniform(0.6, 0.98) if event == "usual timeouts" else rng.choice((0, 0.02, 0.1)),
        start=max(120, 80 / rate) + 2 * duration + (timeout if event in WAITS else 0),
        restart_after=None,
    )


def _log_uniform(rng: Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))
