"""Lets a task stand in for the handler `job`, so that each row of the other tables also meets tasks."""

from raftq import current_async_delivery, current_delivery


class TaskAdapter:
    """Declares a task that calls the handler's function, and offers it with the methods of a handler."""

    def __init__(self, worker, function, is_async, **options):
        def job(body) -> str:
            return function(body, current_delivery())

        async def async_job(body) -> str:
            return await function(body, current_async_delivery())

        chosen = async_job if is_async else job
        chosen.__annotations__["body"] = function.__annotations__["body"]
        self.task = worker.task(name="job", **options)(chosen)
        self.enqueue_many = self.task.enqueue_many
        self.aenqueue_many = self.task.aenqueue_many
        self.signal = self.task.signal

    def enqueue(self, body, **options):
        return self.task.using(**options).enqueue(body)

    def aenqueue(self, body, **options):
        return self.task.using(**options).aenqueue(body)

    def message(self, body, **options):
        return self.task.using(**options).message(body)

    def with_result(self, **options):
        return self.task.using(**options).with_result()

    def watch(self, job_id, *, poll_seconds):
        return self.task.job(job_id).watch(poll_seconds=poll_seconds)

    def cancel(self, job_id):
        return self.task.job(job_id).cancel()

    def acancel(self, job_id):
        return self.task.job(job_id).acancel()
