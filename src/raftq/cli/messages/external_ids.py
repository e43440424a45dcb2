"""Finds the jobs that have an external id, for `raftq messages show`. Each search returns at least one job."""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftq.client.errors import NotFound, Refused
from raftq.requests import UNKNOWN_EXTERNAL_ID

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)


async def find_in_any_queue(client: AsyncClient, external_id: str) -> list[dict[str, Any]]:
    return await _in_either_case(partial(_find_in_any_queue, client), external_id)


async def find_in_queue(client: AsyncClient, queue: str, external_id: str) -> list[dict[str, Any]]:
    return await _in_either_case(partial(_find_in_queue, client, queue), external_id)


def state_text(job: dict[str, Any]) -> str:
    """Return the job's state, with its present queue if it has left the queue of its id."""
    now_queue = job.get("now_queue", job["queue"])
    if now_queue == job["queue"]:
        return str(job["state"])
    return f"{job['state']} in {now_queue or 'another queue'}"


async def _in_either_case(
    find: Callable[[str], Awaitable[list[dict[str, Any]]]], external_id: str
) -> list[dict[str, Any]]:
    """Python writes a UUID in lower case, but some tools print it in upper case. Other ids are case-sensitive."""
    try:
        return await find(external_id)
    except NotFound:
        is_upper_case_uuid = UUID.fullmatch(external_id) and external_id != external_id.lower()
        if not is_upper_case_uuid:
            raise
    return await find(external_id.lower())


async def _find_in_any_queue(client: AsyncClient, external_id: str) -> list[dict[str, Any]]:
    if jobs := await client._jobs_by_external_id(external_id):
        return jobs
    raise NotFound(404, {"detail": f"{UNKNOWN_EXTERNAL_ID} Only the queues that the token may read were searched."})


async def _find_in_queue(client: AsyncClient, queue: str, external_id: str) -> list[dict[str, Any]]:
    """Raises NotFound also if the nodes refuse the lookup, because the text may be a mistyped id of a message."""
    try:
        newest = await client._job_by_external_id(queue, external_id)
    except Refused as error:
        if error.status not in (409, 422):
            raise
        raise NotFound(404, {"detail": f"This is no id of a message, such as 1-0-7. {error.detail}"}) from None

    jobs = [job for job in await client._jobs_by_external_id(external_id) if job["queue"] == queue]
    return jobs if len(jobs) > 1 else [{"queue": queue, "id": newest.id}]
