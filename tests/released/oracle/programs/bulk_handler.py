"""Bulk handlers on a real worker."""

import raftq
from tests.released.oracle.program import program


def bulk_handler(run, worker):
    """The handler gets all messages of a program in one list."""
    return worker.bulk_handler(run.queue(), size=3, result_seconds=600)


def note_results(run, worker, handler, numbers=(1, 2, 3)):
    messages = handler.enqueue_many(numbers)
    run.work(worker)
    for number, message in enumerate(messages, 1):
        with run.seen.catching(f"result {number}"):
            run.seen.arrived(f"result {number}", handler.result(message.id))


@program
def one_failure(run):
    worker = run.worker()

    @bulk_handler(run, worker)
    def square(numbers: list[int]) -> raftq.BulkResult[int]:
        result = raftq.BulkResult[int]()
        for number in numbers:
            run.seen.ran(str(number))
            if number == 2:
                result.fail(number, ValueError("even"))
            else:
                result.succeed(number, number * number)
        return result

    note_results(run, worker, square)


@program
def split_after_an_error(run):
    """A longer list would be split at random."""
    worker = run.worker(retries=0)

    @bulk_handler(run, worker)
    def store(numbers: list[int]) -> None:
        run.seen.ran(str(sorted(numbers)))
        if 2 in numbers:
            raise raftq.Rejected("even")

    note_results(run, worker, store, (1, 2))


@program
def reused_result(run):
    worker = run.worker()

    @bulk_handler(run, worker)
    def square(numbers: list[int]) -> raftq.BulkResult[dict]:
        result = raftq.BulkResult[dict]()
        row = {}
        for number in numbers:
            run.seen.ran(str(number))
            row["square"] = number * number
            result.succeed(number, row)
        return result

    note_results(run, worker, square)


@program
def result_completed_afterwards(run):
    worker = run.worker()

    @bulk_handler(run, worker)
    def insert(numbers: list[int]) -> raftq.BulkResult[dict]:
        result = raftq.BulkResult[dict]()
        rows = [{"number": number, "id": None} for number in numbers]
        for number, row in zip(numbers, rows, strict=True):
            result.succeed(number, row)

        for row in rows:
            row["id"] = 100 + row["number"]
        return result

    note_results(run, worker, insert)


@program
def shared_result(run):
    worker = run.worker()

    @bulk_handler(run, worker)
    def insert(numbers: list[int]) -> raftq.BulkResult[dict]:
        result = raftq.BulkResult[dict]()
        summary = {"is_committed": False}
        for number in numbers:
            result.succeed(number, summary)

        summary["is_committed"] = True
        return result

    note_results(run, worker, insert)
