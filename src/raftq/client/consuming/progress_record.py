"""`ProgressRecord`: stores a job's reported progress and its job checkpoints in the progress value of its message.

Without checkpoints, that value is the reported progress itself. With them, it is
`{"raftq_checkpoints": {name: result}, "progress": reported}`. Nodes do not know this format, and each write replaces
the whole value. A call whose result was not saved has the marker `{"raftq_no_result": true}` instead.

The entry `raftq_uncommitted` marks the calls whose database transaction has not committed. It is a hexadecimal mask,
whose lowest bit stands for the first of the other entries. Older releases keep it like any checkpoint, and only append.

The record of a job that waits for another release of its program also has the key `raftq_unfit`.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any, Protocol

import msgspec

from raftq.client.consuming.settlements import REPEAT_PAUSE_SECONDS
from raftq.client.encoding import body_encoding
from raftq.client.encoding.codec import CodecFailure, PayloadCodec
from raftq.client.errors import OutcomeUnknown, RaftqError, Refused, Unavailable
from raftq.client.models import CHECKPOINTS_KEY, split_progress
from raftq.requests import PROGRESS_BYTES_MAX, UNFIT_KEY, UnfitWait

_MARKER = {"raftq_no_result": True}
NO_RESULT = msgspec.msgpack.encode(_MARKER)
#: What `begin` returns for a call whose transaction was not seen to commit. It is no msgpack, so no result equals it.
UNCOMMITTED = b""
_UNCOMMITTED_KEY = "raftq_uncommitted"


class ExtendableLease(Protocol):
    """The part of `Lease` that its record uses. Each call gets the lease, since a reference would be a cycle."""

    async def extend(self, progress: bytes | None = None) -> None: ...

    def check_held(self) -> None: ...


class ProgressRecord:
    """The progress value of one delivery. It lives in the event loop of the process that holds the lease.

    stored: the value that the message had when it was leased.
    """

    def __init__(self, coding: PayloadCodec, stored: Any = None) -> None:
        self._coding = coding
        entries, reported = split_progress(stored)
        self._checkpoints = dict(entries)
        mask = int(self._checkpoints.pop(_UNCOMMITTED_KEY, "0"), 16)
        #: The names in `_checkpoints` whose results do not count yet.
        self._uncommitted = {name for position, name in enumerate(self._checkpoints) if mask >> position & 1}
        self._reported = deepcopy(reported)  # the handler may change its `delivery.progress`
        #: The value that an earlier delivery has passed to `save_unfit_wait`. Any other write removes it.
        self.unfit_wait = None if reported is stored else stored.get(UNFIT_KEY)
        #: The names in `_checkpoints` that no confirmed write has contained.
        self._unconfirmed: set[str] = set()
        #: The names whose calls are running. Each write leaves room for their markers.
        self._running: set[str] = set()
        #: Orders the writes, so that an older value never replaces a newer one.
        self._lock = asyncio.Lock()

    def summary(self) -> object:
        """Return a value that changes when the job makes progress."""
        return self._reported, len(self._checkpoints)

    async def begin(self, lease: ExtendableLease, name: str, failed: Sequence[str]) -> bytes | None:
        """Return the saved result of a job checkpoint as msgpack. If there is none, reserve room for its marker.

        `failed` names earlier calls that need their room no longer. Raises ValueError if there is no room.
        """
        self._running.difference_update(failed)
        if name in self._unconfirmed:  # its save was interrupted
            await self._confirm(lease, name)
        if name in self._checkpoints:
            return UNCOMMITTED if name in self._uncommitted else msgspec.msgpack.encode(self._checkpoints[name])
        self._check_room({**self._checkpoints, name: _MARKER}, self._reported)
        self._running.add(name)
        return None

    def _check_room(self, checkpoints: dict[str, Any], reported: Any) -> None:
        self._encode(dict.fromkeys(self._running, _MARKER) | checkpoints, reported)

    async def report(self, lease: ExtendableLease, progress: Any) -> None:
        """Store the reported progress, and keep the job checkpoints. None only extends the lease.

        Raises TypeError or ValueError if the value cannot be stored, and RaftqError.
        """
        try:
            plain = body_encoding.encode_limited(progress, PROGRESS_BYTES_MAX, takes_numpy=True)
            reported = msgspec.msgpack.decode(plain)
        except ValueError as error:
            raise ValueError(f"the progress cannot be stored: {error}") from error

        async with self._lock:
            if reported is None:
                await lease.extend()
                return
            if self._running:
                self._check_room(self._checkpoints, reported)
            data = self._encode(self._checkpoints, reported)
            before = self._reported
            self._reported = reported
            try:
                await lease.extend(data)
            except Refused:
                self._reported = before
                raise

    async def save(self, lease: ExtendableLease, name: str, result: bytes, *, is_committed: bool = True) -> None:
        """Add the result of a job checkpoint, given as msgpack, and return when the cluster has confirmed it.

        is_committed: False if the result counts only after `commit`.
        Raises ValueError if the record would be too large, LeaseLost, and Refused.
        """
        checkpoints = {**self._checkpoints, name: msgspec.msgpack.decode(result)}
        if is_committed:
            self._uncommitted.discard(name)
        else:
            self._uncommitted.add(name)

        # A result that is too large must not fail another write, or take the room of another call.
        if self._unconfirmed or self._lock.locked() or len(self._running) > 1:
            with suppress(CodecFailure):  # the write reports it, and `flush` tries again
                self._check_room(checkpoints, self._reported)
        # From now on every write contains the result, even if this call is cancelled.
        self._checkpoints = checkpoints
        self._unconfirmed.add(name)
        await self._confirm(lease, name)

    async def commit(self, lease: ExtendableLease, name: str) -> None:
        """Let an uncommitted result count. Raises like `save`."""
        value = self._checkpoints[name]
        self._uncommitted.discard(name)
        self._unconfirmed.add(name)
        try:
            await self._confirm(lease, name)
        finally:
            self._checkpoints[name] = value  # even after a refusal, no later write may forget the call

    async def save_unfit_wait(self, lease: ExtendableLease, wait: UnfitWait) -> None:
        """Store since when the job waits for another release. Raises ValueError if there is no room, and RaftqError."""
        record = self._record(self._checkpoints, self._reported) | {UNFIT_KEY: wait}
        encoded = msgspec.msgpack.decode(self._coding.encode_checkpoints(record, PROGRESS_BYTES_MAX))

        # Nodes cannot read what a codec has encoded, and clients read nothing else.
        data = body_encoding.encode_limited(encoded | {UNFIT_KEY: wait}, PROGRESS_BYTES_MAX)
        async with self._lock:
            await lease.extend(data)

    async def remove_unfit_wait(self, lease: ExtendableLease) -> None:
        """Store the record without the wait. Raises RaftqError.

        `unfit_wait` stays, since a handler process that has imported other code may still refuse this delivery.
        """
        record = self._record(self._checkpoints, self._reported)  # a node would ignore a bare None
        data = self._coding.encode_checkpoints(record, PROGRESS_BYTES_MAX)
        async with self._lock:
            await lease.extend(data)

    async def flush(self, lease: ExtendableLease) -> None:
        """Try once to write the unconfirmed results, before the message returns to a queue.

        When one of several concurrent job checkpoints raises, others may have finished and still wait for their save.
        """
        if self._unconfirmed:
            async with self._lock:
                if self._unconfirmed:
                    with suppress(RaftqError, TypeError, ValueError):
                        await self._write(lease)

    async def _confirm(self, lease: ExtendableLease, name: str) -> None:
        async with self._lock:
            try:
                while name in self._unconfirmed:
                    lease.check_held()
                    await self._write_or_pause(lease)
            except CodecFailure:  # may be temporary, so `flush` tries again
                raise
            except Refused, TypeError, ValueError:
                del self._checkpoints[name]
                self._unconfirmed.remove(name)
                raise
        lease.check_held()

    async def _write_or_pause(self, lease: ExtendableLease) -> None:
        try:
            await self._write(lease)
            return
        except Unavailable, OutcomeUnknown:
            pass
        except Refused as error:
            if error.status != 507:  # the function has done its work, so wait until the disk has space
                raise
        await asyncio.sleep(REPEAT_PAUSE_SECONDS)

    async def _write(self, lease: ExtendableLease) -> None:
        names = set(self._unconfirmed)
        await lease.extend(self._encode(self._checkpoints, self._reported))
        self._unconfirmed -= names
        self._running -= names

    def _record(self, checkpoints: dict[str, Any], reported: Any) -> dict[str, Any]:
        if self._uncommitted:
            mask = sum(1 << position for position, name in enumerate(checkpoints) if name in self._uncommitted)
            if mask:  # a name whose save has failed has no entry
                checkpoints = {**checkpoints, _UNCOMMITTED_KEY: f"{mask:x}"}
        return {CHECKPOINTS_KEY: checkpoints, "progress": reported}

    def _encode(self, checkpoints: dict[str, Any], reported: Any) -> bytes:
        # A report that has the key of the record is wrapped too, so that it is not mistaken for job checkpoints.
        is_wrapped = checkpoints or (isinstance(reported, dict) and CHECKPOINTS_KEY in reported)
        value = self._record(checkpoints, reported) if is_wrapped else reported
        encode = self._coding.encode_checkpoints if checkpoints else self._coding.encode_limited
        return encode(value, PROGRESS_BYTES_MAX)
