"""Sends the long polls that watch one job or one chain."""

from msgspec.structs import replace

from raftq.client.models import Job, with_checkpoints
from raftq.client.producing.batches import SendRequest, long_poll, wait_for_completion

_CHAIN = "&chain=true"


class ChainPoller:
    """Reads the step that stands for the chain of a job."""

    def __init__(self, path: str) -> None:
        self._path = path

    async def poll(self, exchange: SendRequest, wait_seconds: float) -> Job:
        """Send one long poll."""
        return with_checkpoints(await long_poll(exchange, self._path, Job, wait_seconds, _CHAIN))

    async def wait(self, exchange: SendRequest, wait_seconds: float) -> Job:
        """Poll until the chain has ended, or `wait_seconds` have passed."""
        return with_checkpoints(await wait_for_completion(exchange, self._path, Job, wait_seconds, _CHAIN))


class JobPoller:
    """A job's body never changes, so only the first poll fetches it."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._first: Job | None = None

    async def poll(self, exchange: SendRequest, wait_seconds: float) -> Job:
        """Return the job when it has ended, or after `wait_seconds`."""
        if self._first is not None:
            job = await long_poll(exchange, self._path, Job, wait_seconds, "&body=false")
            has_body = not job.has_ended or job.dead_letter is not None
            return with_checkpoints(replace(job, body=self._first.body) if has_body else job)
        self._first = await long_poll(exchange, self._path, Job, wait_seconds)
        return with_checkpoints(self._first)
