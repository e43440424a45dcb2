"""`HandlerOptions`: the options of one handler, with their defaults and their checks."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftq.client.validation import (
    check_attempts,
    check_circuit_breaker,
    check_count,
    check_list,
    check_seconds,
    queue_name,
)
from raftq.worker.failures.decision import BackoffOption, Retries, RetryOn

#: The options that are settings of the queue, and so apply across all workers.
QUEUE_SETTINGS = ("strict_order", "max_leased_per_group", "fair", "max_leased", "rate_limit", "rate_seconds")
#: The largest values that a node accepts.
_MAXIMUMS = {"max_leased_per_group": 1_000, "max_leased": 1_000_000, "rate_limit": 1_000_000}
_RATE_SECONDS_MIN = 0.1
_RATE_SECONDS_MAX = 3_600


class HandlerOptions(NamedTuple):
    """`Worker.handler` describes the fields, also for `make docs`. None means that an option is not set."""

    retries: int | None = None
    backoff_seconds: BackoffOption | None = None
    retry_on: RetryOn | None = None
    circuit_breaker_seconds: float | None = None
    dead_letter_queue: str | None = None
    timeout_seconds: float | None = None
    progress_timeout_seconds: float | None = None
    result_seconds: float | None = None
    keep_log: bool | None = None
    process: bool | None = None
    kind: str | None = None

    # All handlers that share a queue's messages must agree on these.
    concurrency: int | None = None
    prefetch: int | None = None
    lease_seconds: float = 30.0
    groups: Sequence[str] | None = None

    # All handlers of a queue must agree on these, even if they take different groups.
    strict_order: bool | None = None
    max_leased_per_group: int | None = None
    fair: bool | None = None
    max_leased: int | None = None
    rate_limit: int | None = None
    rate_seconds: float | None = None

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> HandlerOptions:
        """Select the options among a function's arguments, and validate them. Raises TypeError or ValueError."""
        options = cls(**{name: arguments[name] for name in cls._fields if name in arguments})
        options._check()

        dead = queue_name(options.dead_letter_queue) if options.dead_letter_queue else None
        # Declarations that mean the same get one form, so that they compare equal.
        return options._replace(
            dead_letter_queue=dead,
            strict_order=options.strict_order or None,
            max_leased_per_group=None if options.strict_order else options.max_leased_per_group,
            fair=options.fair or None,
            rate_seconds=options.rate_limit and (options.rate_seconds or 1),
        )

    def _check(self) -> None:
        check_attempts(self.retries, self.timeout_seconds)
        check_seconds(progress_timeout_seconds=self.progress_timeout_seconds)
        if self.progress_timeout_seconds == 0:
            raise ValueError("progress_timeout_seconds must be more than 0: leave it out for no limit")
        check_seconds(backoff_seconds=self.retry_policy().backoff_seconds)
        check_circuit_breaker(self.circuit_breaker_seconds)
        check_seconds(result_seconds=self.result_seconds)
        for name in ("keep_log", "strict_order", "fair"):
            if not isinstance(getattr(self, name), bool | None):
                raise TypeError(f"{name} must be True or False, not {getattr(self, name)!r}")

        check_count("concurrency", self.concurrency, 1)
        check_count("prefetch", self.prefetch, 0)
        check_list("groups", self.groups, '["ada"]')
        check_seconds(lease_seconds=self.lease_seconds)
        if not self.lease_seconds:
            raise ValueError("lease_seconds must be more than 0")

        self._check_limits()

    def _check_limits(self) -> None:
        if isinstance(self.rate_limit, str):
            raise TypeError(
                f"rate_limit is a number, not {self.rate_limit!r}: for 100 jobs a minute, write rate_limit=100, "
                "rate_seconds=60. It counts the jobs of all workers together"
            )
        for name, maximum in _MAXIMUMS.items():
            value = getattr(self, name)
            check_count(name, value, 1)
            if value is not None and value > maximum:
                raise ValueError(f"{name} must be at most {maximum:,}, not {value:,}")

        if self.strict_order and self.max_leased_per_group not in (None, 1):
            raise ValueError("strict_order runs one job of a group at a time: leave max_leased_per_group out")

        if self.rate_seconds is None:
            return
        check_seconds(rate_seconds=self.rate_seconds)
        if self.rate_limit is None:
            raise ValueError("rate_seconds needs rate_limit, the number of jobs that may start in that time")
        if not _RATE_SECONDS_MIN <= self.rate_seconds <= _RATE_SECONDS_MAX:
            raise ValueError(
                f"rate_seconds must be from {_RATE_SECONDS_MIN} to {_RATE_SECONDS_MAX:,}, not {self.rate_seconds}"
            )

    @property
    def needs_groups(self) -> bool:
        """Whether a message without a group would escape a declared setting."""
        return bool(self.strict_order or self.max_leased_per_group)

    def queue_settings(self) -> dict[str, Any]:
        """Return the settings that the handler declares for its queue."""
        return {name: value for name in QUEUE_SETTINGS if (value := getattr(self, name)) is not None}

    def for_queue(self, queue: str, defaults: HandlerOptions) -> HandlerOptions:
        """Return the options that apply to a handler of `queue`. Raises TypeError or ValueError."""
        if self.dead_letter_queue == queue:
            raise ValueError(f"{queue} cannot be its own dead-letter queue")
        if defaults.dead_letter_queue == queue:
            defaults = defaults._replace(dead_letter_queue=None, retry_on=None)

        own = {name: value for name, value in self._asdict().items() if value is not None}
        return defaults._replace(**own)

    def retry_policy(self) -> Retries:
        """Raises TypeError or ValueError for an unusable `retry_on`, or function in `backoff_seconds`."""
        backoff = self.backoff_seconds
        policy = Retries(self.retries, None if callable(backoff) else backoff, self.circuit_breaker_seconds)
        if self.retry_on is None and not callable(backoff):
            return policy

        from raftq.worker.failures.retry_rule import BackoffRule, RetryRule  # few programs need them

        return policy._replace(
            rule=None if self.retry_on is None else RetryRule(self.retry_on),
            backoff_rule=BackoffRule(backoff) if callable(backoff) else None,
        )

    def consumer_arguments(self) -> dict[str, Any]:
        return {"prefetch": self.prefetch, "lease_seconds": self.lease_seconds, "groups": self.groups}
