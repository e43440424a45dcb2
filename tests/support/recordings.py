"""Packs and unpacks recorded data. Each recording is one archive, such as `tests/storage/formats/0.15.0.tar.xz`."""

import hashlib
import io
import os
import shutil
import tarfile
from pathlib import Path

SUFFIX = ".tar.xz"
CACHE = Path(__file__).parents[2] / "build" / "recordings"


def archives(folder):
    """Return the name of each recording in the folder -> its archive."""
    return {file.name.removesuffix(SUFFIX): file for file in sorted(folder.glob(f"*{SUFFIX}"))}


def read_folder(folder):
    """Return the relative path of each file below the folder -> its content."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {file.relative_to(folder).as_posix(): file.read_bytes() for file in files}


def read_archive(archive):
    """Like `read_folder`, for the folder that was packed."""
    with tarfile.open(archive) as tar:
        return {member.name: tar.extractfile(member).read() for member in tar}


def pack(source, folder, name):
    """Write the files below `source` as a new recording, without their times and owners. Return the archive."""
    archive = folder / f"{name}{SUFFIX}"
    with tarfile.open(archive, "x:xz") as tar:
        for path, content in read_folder(source).items():
            member = tarfile.TarInfo(path)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return archive


def unpacked(folder, cache=CACHE):
    """Return a folder with one subfolder for each recording. All tests share it, so they must copy what they change.

    This is no fixture, because tests take their parameters from the files.
    """
    recordings = archives(folder)
    assert recordings, f"{folder} has no recording"

    digest = hashlib.sha256()
    for name, archive in recordings.items():
        digest.update(name.encode() + archive.read_bytes())

    target = cache / f"{folder.name}-{digest.hexdigest()[:12]}"
    if not target.exists():
        _unpack(recordings, target)
    return target


def _unpack(recordings, target):
    """The target appears complete or not at all, since several processes may unpack at once."""
    partial = target.with_suffix(f".{os.getpid()}")
    for name, archive in recordings.items():
        for path, content in read_archive(archive).items():
            file = partial / name / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)

    try:
        partial.rename(target)
    except OSError:
        if not target.exists():
            raise
        shutil.rmtree(partial)
