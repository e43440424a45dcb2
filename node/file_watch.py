"""Notices that the open files of the data folder were deleted or replaced, also on an idle node."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import structlog

CHECK_SECONDS = 0.5

_log = structlog.get_logger("raftq.node")


class FileWatch:
    """Reports only what two checks in a row have found, because one check may meet the node's own change of a file.

    find_lost_file: see `Environment.lost_file`.
    """

    def __init__(self, find_lost_file: Callable[[], Path | None], on_loss: Callable[[Path], None]) -> None:
        self._find_lost_file = find_lost_file
        self._on_loss = on_loss
        self._last_found: Path | None = None
        self._errors_in_a_row = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            await self.check()

    async def check(self) -> None:
        try:
            found = await asyncio.to_thread(self._find_lost_file)  # a slow disk must not block the event loop
        except OSError as error:
            self._errors_in_a_row += 1
            if self._errors_in_a_row == 2:
                _log.warning("cannot check that the data files still exist", reason=str(error))
            return
        self._errors_in_a_row = 0
        if found is not None and found == self._last_found:
            self._on_loss(found)
        self._last_found = found
