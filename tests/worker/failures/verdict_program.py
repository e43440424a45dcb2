"""Handlers in a process, whose `retry_on` needs what the copy of an exception lacks. Handler processes import this."""

import copy
import time

from raftq import BulkResult, Worker


class ServiceError(Exception):
    def __reduce__(self):  # as in botocore
        return ServiceError, self.args, vars(self)


Throttled = type("ThrottlingException", (ServiceError,), {})


def is_temporary(error):
    return isinstance(error, Throttled | ConnectionError) or isinstance(error.__cause__, ConnectionError)


def backoff(_attempt, error):
    """The test would wait for a day if this function got a copy."""
    return 0 if is_temporary(error) or not isinstance(error, ServiceError) else 86_400


def fail(name):
    if name in ("throttled", "copied"):
        raise Throttled
    if name == "caused":
        raise ValueError from ConnectionError()
    if name == "grouped":
        raise ExceptionGroup("", [KeyError(), Throttled()])
    raise ServiceError


worker = Worker(processes=1, retries=1, dead_letter_queue="dead")
OPTIONS = {"retry_on": is_temporary, "backoff_seconds": backoff}


@worker.middleware
async def translate(delivery, proceed):
    try:
        await proceed()
    except ServiceError as error:
        if delivery.body == "translated":
            raise ConnectionError from error
        raise (copy.copy(error) if delivery.body == "copied" else error) from None


@worker.handler("single", **OPTIONS)
def single(name: str) -> None:
    fail(name)


@worker.handler("slow", timeout_seconds=0.05, **OPTIONS)
def slow(name: str) -> None:
    try:
        time.sleep(600)
    except TimeoutError:
        raise KeyError(name) from None


@worker.bulk_handler("bulk", size=10, middleware=False, **OPTIONS)
def bulk(names: list[str]) -> BulkResult:
    result = BulkResult()
    for name in names:
        try:
            fail(name)
        except Exception as error:
            result.fail(name, error)
    return result
