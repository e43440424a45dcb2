"""The client's methods for schedules."""

from collections.abc import Mapping
from typing import Any, Unpack

from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.request_ids import RequestOptions, request_fields
from raftq.client.models import ScheduleRun, ScheduleRuns
from raftq.client.operations.base import BaseOperations, Consistency
from raftq.client.settings import Schedule, ScheduleState
from raftq.client.validation import queue_name


class ScheduleOperations(BaseOperations):
    async def define_schedule(self, schedule: str, given: Schedule | Mapping[str, Any]) -> ScheduleState:
        """Create or replace a schedule, and return its state. A schedule paused with `pause_schedule` stays paused,
        unless a mapping has `"paused": False`.

        Args:
            given: A `Schedule`, or a mapping with the API's field names.

        Raises:
            NotFound: The schedule names a topic that does not exist.

        Example::

            nightly = Schedule(cron="30 2 * * *", queue="reports", message=NewMessage(body=1))
            await client.define_schedule("nightly", nightly)
        """
        return await self._put(schedule_path(schedule), given, ScheduleState)

    async def schedule(self, schedule: str, *, consistency: Consistency = "linearizable") -> ScheduleState:
        """Return the state of a schedule.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._get(schedule_path(schedule), ScheduleState, consistency)

    async def schedule_runs(self, schedule: str) -> ScheduleRuns:
        """Return the jobs of a schedule's last 10 runs, the newest first, with their states and errors.

        Without the archive, these are only the jobs that are still in a queue, including dead letters.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._get(schedule_path(schedule, "/runs"), ScheduleRuns)

    async def schedules(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[ScheduleState]:
        """Return all schedules whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/schedules", "schedules", ScheduleState, consistency, prefix=prefix)

    async def pause_schedule(self, schedule: str) -> ScheduleState:
        """Pause a schedule until `resume_schedule`, even if a program defines it again.

        Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._exchange(
            ApiRequest("POST", schedule_path(schedule, "/pause"), idempotent=True), ScheduleState, {}
        )

    async def resume_schedule(self, schedule: str) -> ScheduleState:
        """Resume a paused schedule from now on. Returns its state.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._exchange(
            ApiRequest("POST", schedule_path(schedule, "/resume"), idempotent=True), ScheduleState, {}
        )

    async def run_schedule(self, schedule: str, **request: Unpack[RequestOptions]) -> ScheduleRun:
        """Enqueue or publish a schedule's message now.

        This does not affect its regular ticks, and also works while it is paused.

        Raises:
            NotFound: The schedule does not exist.
        """
        return await self._post(schedule_path(schedule, "/run"), request_fields(**request), ScheduleRun)

    async def delete_schedule(self, schedule: str) -> None:
        """Delete a schedule. Messages that it has already enqueued are not affected.

        Raises:
            NotFound: The schedule does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        await self._delete(schedule_path(schedule))


def schedule_path(schedule: str, rest: str = "") -> str:
    return f"/v1/schedules/{queue_name(schedule)}{rest}"
