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


class HandlerOptions(NamedTuple):
    """`Worker.handler` describes the fields. None means that an option is not set."""

    retries: int | None = None
    backoff_seconds: BackoffOption | None = None
    retry_on: RetryOn | None = None
    circuit_breaker_seconds: float | None = None
    dead_letter_queue: str | None = None
    timeout_seconds: float | None = None
    result_seconds: float | None = None
    keep_log: bool | None = None
    process: bool | None = None
    kind: str | None = None

    # All handlers that share a queue's messages must agree on these.
    concurrency: int | None = None
    prefetch: int | None = None
    lease_seconds: float = 30.0
    groups: Sequence[str] | None = None

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> HandlerOptions:
        """Select the options among a function's arguments, and validate them. Raises TypeError or ValueError."""
        options = cls(**{name: arguments[name] for name in cls._fields if name in arguments})
        options._check()

        dead = queue_name(options.dead_letter_queue) if options.dead_letter_queue else None
        return options._replace(dead_letter_queue=dead)

    def _check(self) -> None:
        check_attempts(self.retries, self.timeout_seconds)
        check_seconds(backoff_seconds=self.retry_policy().backoff_seconds)
        check_circuit_breaker(self.circuit_breaker_seconds)
        check_seconds(result_seconds=self.result_seconds)
        if not isinstance(self.keep_log, bool | None):
            raise TypeError(f"keep_log must be True or False, not {self.keep_log!r}")

        check_count("concurrency", self.concurrency, 1)
        check_count("prefetch", self.prefetch, 0)
        check_list("groups", self.groups, '["ada"]')
        check_seconds(lease_seconds=self.lease_seconds)
        if not self.lease_seconds:
            raise ValueError("lease_seconds must be more than 0")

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
