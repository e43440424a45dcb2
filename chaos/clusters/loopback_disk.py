"""A small loop-mounted ext4 file system for one node, which can be filled or frozen. Needs root."""

import asyncio
import os
import shutil
from contextlib import suppress
from pathlib import Path

#: Size of the disk image. The file is sparse: it uses only the space that is written.
SIZE_BYTES = 1 << 30


class LoopbackDisk:
    def __init__(self, image: Path, mount_point: Path) -> None:
        """image: the file that contains the file system. mount_point: where it is mounted."""
        self.mount_point = mount_point
        self._image = image
        self._ballast = mount_point / "ballast"
        self._hangs = False

    async def mount(self, owner: int) -> None:
        with self._image.open("wb") as file:
            file.truncate(SIZE_BYTES)
        await run_command("mkfs.ext4", "-q", "-m", "0", str(self._image))
        self.mount_point.mkdir()
        await run_command("mount", "-o", "loop", str(self._image), str(self.mount_point))
        os.chown(self.mount_point, owner, owner)

    async def close(self) -> None:
        if self.mount_point.is_mount():
            await self.hang(False)
            await run_command("umount", str(self.mount_point))
        self._image.unlink(missing_ok=True)

    def fill(self, leave_bytes: int) -> None:
        size = shutil.disk_usage(self.mount_point).free - leave_bytes
        # The node writes at the same time. If space runs out here, the disk is full, as intended.
        with self._ballast.open("wb") as file, suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, max(size, 1))

    def free(self) -> None:
        self._ballast.unlink(missing_ok=True)

    async def hang(self, hangs: bool) -> None:
        """Freeze the file system so that writes block, or unfreeze it."""
        if hangs != self._hangs:
            self._hangs = hangs
            await run_command("fsfreeze", "--freeze" if hangs else "--unfreeze", str(self.mount_point))


async def run_command(*words: str, stdin: bytes = b"") -> None:
    """Run a command. Raises OSError with the command's output if it fails."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*words, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT)
    output, _ = await process.communicate(stdin)
    if process.returncode:
        raise OSError(f"{' '.join(words)}: {output.decode(errors='replace').strip()}")
