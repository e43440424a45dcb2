"""Pauses the groups of a restore in an existing queue, each just before the queue gets its first copy.

An operator may have resumed a group since an earlier run. A run that adds nothing to the group must leave it alone.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.queue_copy import DefinitionCopier
from raftq.api.repairs.restore_schemas import LOOKUP_COPIES_MAX, CopyCheck
from raftq.client.connection.api_request import ApiRequest
from raftq.queues.message_format import group_of

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


class HeldGroups:
    def __init__(self, client: AsyncClient, target: str, restore_id: str, definition: DefinitionCopier) -> None:
        self._client = client
        self._target = target
        self._restore_id = restore_id
        self._definition = definition
        #: The groups that need a pause if they get a copy, and those that have got it.
        self.unpaused: set[str] = set()
        self.paused: set[str] = set()

    async def pause_for(self, outgoing: Iterable[Outgoing | None]) -> None:
        """Call this before the page is sent."""
        if not self.unpaused:
            return

        grouped = [(group_of(item.source.message.data).decode(), item) for item in outgoing if item and item.source]
        held = [(group, item) for group, item in grouped if group in self.unpaused]
        groups = set[str]()
        for start in range(0, len(held), LOOKUP_COPIES_MAX):
            part = held[start : start + LOOKUP_COPIES_MAX]
            found = await self._are_left_out([item for _, item in part])
            groups.update(group for (group, _), is_left_out in zip(part, found, strict=True) if not is_left_out)

        await self._definition.pause_groups(sorted(groups))
        self.unpaused -= groups
        self.paused |= groups

    async def _are_left_out(self, items: Sequence[Outgoing]) -> list[bool]:
        names = CopyCheck.__struct_fields__
        copies = [{name: item.fields[name] for name in names if name in item.fields} for item in items]
        request = ApiRequest("POST", f"/v1/queues/{self._target}/restores", idempotent=True)
        response = await self._client._exchange(request, dict[str, Any], {"id": self._restore_id, "check": copies})
        return list(response["found"])
