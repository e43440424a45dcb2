"""Runs a `raftq` command in a pseudo-terminal, reads its output and presses keys."""

import asyncio
import fcntl
import os
import pty
import struct
import termios
from types import TracebackType

from raftq.common.node_process import RAFTQ
from tests.cli.conftest import Raftq


class Terminal:
    def __init__(self, raftq: Raftq, *arguments: str, size: tuple[int, int] = (80, 24)) -> None:
        self._raftq, self._arguments, self._size = raftq, arguments, size
        self._written = b""

    async def __aenter__(self) -> Terminal:
        self._side, other = pty.openpty()
        self.resize(*self._size)
        os.set_blocking(self._side, False)
        self.process = await asyncio.create_subprocess_exec(
            *RAFTQ,
            *self._arguments,
            stdin=other,
            stdout=other,
            stderr=other,
            env={"TERM": "xterm"} | self._raftq.environment,
            cwd=self._raftq.folder,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # needed for SIGWINCH
        )
        os.close(other)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self.process.returncode is None:
            self.process.kill()
            await self.process.wait()
        os.close(self._side)

    def resize(self, columns: int, rows: int) -> None:
        fcntl.ioctl(self._side, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def press(self, keys: str) -> None:
        os.write(self._side, keys.encode())

    async def shows(self, text: str) -> str:
        """Wait for `text`, and return the output up to it. The next call continues there."""
        async with asyncio.timeout(90):
            while text.encode() not in self._written:
                try:
                    self._written += os.read(self._side, 65_536)
                except BlockingIOError:
                    await asyncio.sleep(0.01)
        before, found, self._written = self._written.partition(text.encode())
        return (before + found).decode()
