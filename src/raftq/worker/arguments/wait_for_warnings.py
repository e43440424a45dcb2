"""Warns of a message with `wait_for` whose job cannot tell an approval from a refusal, or does not try to."""

from raftq.client.consuming.delivery import Delivery
from raftq.client.log import Log, RateLimitedLog
from raftq.worker.job_state import job_of

_log = Log("raftq.worker")
_job_log = RateLimitedLog(_log)


def warning_text(handler: str) -> str:
    return (
        f"`{handler}` takes no Delivery, so a message with wait_for runs it after any signal and after a timeout: "
        "add that parameter, and check delivery.signal and delivery.timed_out"
    )


def warn_of_message(handler: str) -> None:
    _log.warning_once(warning_text(handler))


def warn_of_job(handler: str, delivery: Delivery) -> None:
    if not _may_have_waited(delivery):
        return

    if delivery.timed_out:
        _job_log.warning(f"{warning_text(handler)}. It now runs after a timeout", f", for {delivery.id}")
    elif delivery.signal is not None:
        _job_log.warning(f"{warning_text(handler)}. It now ignores a signal's value", f", for {delivery.id}")


def warn_if_unread(task: str, delivery: Delivery) -> None:
    """Called when a task has returned."""
    if not _may_have_waited(delivery) or job_of(delivery).was_signal_read:
        return

    if delivery.timed_out or delivery.signal is not None:
        _log.warning_once(
            f"`{task}` has waited for a signal, but has read neither its value nor whether it came, so it also runs "
            "after a refusal or a timeout: check current_delivery().signal or .timed_out"
        )


def _may_have_waited(delivery: Delivery) -> bool:
    """Most messages have only the defaults of the class. Reading those through a `HandlerDelivery` is slow."""
    fields = vars(delivery)
    return "signal" in fields or "timed_out" in fields
