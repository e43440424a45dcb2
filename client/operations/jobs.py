"""The client's methods that follow or cancel jobs, and list batches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from urllib.parse import quote

from raftq.client.connection.api_request import ApiRequest
from raftq.client.errors import OutcomeUnknown, Refused, is_missing
from raftq.client.models import BatchState, Cancelled, Job, MessageStory, with_checkpoints
from raftq.client.operations.base import BaseOperations, Consistency, message_path, queue_path
from raftq.client.producing.batches import wait_for_completion, wait_for_jobs
from raftq.client.producing.job_poller import JobPoller
from raftq.client.producing.watch import Watch
from raftq.client.validation import check_list, check_message_id


class JobOperations(BaseOperations):
    async def job(self, queue: str, message_id: str, *, wait_seconds: float = 0.0) -> Job:
        """Return the current state of a message, or its final outcome. The original id still finds a message after
        it was dead-lettered and redriven.

        Args:
            wait_seconds: Wait up to this long for the message to complete. The queue needs `result_seconds`.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            job = await client.job("exports", message_id, wait_seconds=10)
            print(job.state, job.result)
        """
        try:
            job = await wait_for_completion(self._exchange, message_path(queue, message_id), Job, wait_seconds)
        except Refused as error:
            if wait_seconds or error.fields.get("field") != "query.wait":
                raise
            # The leader is too old to know the `wait` parameter. No waiting was requested, so retry without it.
            job = await self._get(message_path(queue, message_id), Job, "linearizable")
        return with_checkpoints(job)

    async def story(self, message_id: str) -> MessageStory:
        """Return the history of a message: its sender, its attempts, when it was dead-lettered or redriven, and its
        outcome. Any id that the message has had finds it.

        Raises:
            NotFound: The message is unknown, or the leader is too old for this request.
        """
        return await self._get(f"/v1/messages/{quote(message_id, safe='')}/story", MessageStory, "linearizable")

    def watch(self, queue: str, message_id: str) -> AsyncIterator[Job]:
        """Yield the state of a message now, and again whenever its state or progress has changed. The last item is
        its outcome: `acked` or `dead`. The queue needs `result_seconds`.

        The outcome is seen at once, and other changes within a second.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            async for job in client.watch("exports", message_id):
                print(job.state, job.progress)
        """
        return Watch(partial(job_poller(queue, message_id).poll, self._exchange))

    async def jobs(self, queue: str, ids: Sequence[str], *, wait_seconds: float = 0.0) -> list[Job]:
        """Return the state or final outcome of many messages, in the order of the ids. The jobs have no bodies, and
        have the state `unknown` where `job` would raise NotFound.

        Args:
            ids: The ids of the messages.
            wait_seconds: Wait up to this long for all messages to complete. The queue needs `result_seconds`.

        Raises:
            NotFound: The queue does not exist.
        """
        check_list("ids", ids, "[message.id]")
        ids = list(ids)
        for message_id in ids:
            check_message_id(message_id)
        jobs = await wait_for_jobs(self._exchange, queue_path(queue, "/jobs"), ids, wait_seconds)
        return [with_checkpoints(job) for job in jobs]

    async def cancel_message(self, queue: str, message_id: str) -> bool:
        """Cancel a message, so that it is not delivered again.

        Return True if it was waiting and is now removed. Return False if it is leased: its worker is notified, but
        may still ack it.

        Raises:
            Refused: The message was already acked.
            NotFound: The message does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        path = f"{message_path(queue, message_id)}/cancel"
        try:
            return (await self._exchange(ApiRequest("POST", path, idempotent=True), Cancelled, {})).state == "dead"
        except OutcomeUnknown as error:
            if not is_missing(error.__cause__):
                raise
            return True

    async def batches(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[BatchState]:
        """Return all batches whose names begin with `prefix`, sorted by name.

        A completed batch is listed for a day, or for a longer `result_seconds`.
        """
        return await self._list("/v1/batches", "batches", BatchState, consistency, prefix=prefix)


def job_poller(queue: str, message_id: str) -> JobPoller:
    return JobPoller(message_path(queue, message_id))
