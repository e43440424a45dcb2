"""Everything that can be read from the state machine's tables, as plain values to compare old data by."""

import gzip
import os
import shutil
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

from raftq.queues.features.message_history import HistoryRecord
from raftq.queues.views.view import PeekedMessage, QueueInfo, View

STATES = ("ready", "delayed", "leased")
DATA, BACKUP, EXPECTED = "data.mdb", "backup.raftq", "expected.json.gz"
#: Fields that were renamed after they were recorded: the name in the code -> the recorded name.
_RECORDED_NAMES = {
    "EnqueuePart.request_indexes": "positions",
    "FinishedHistoryRecord.final_position": "elsewhere",
    "FinishedHistoryRecord.history": "story",
    "HistoryRecord.dropped_attempts": "earlier",
    "JobRecord.original_position": "first",
    "MessageOutcome.position": "place",
    "Move.origin": "left",
    "ScheduleRecord.definition": "given",
}


def read_expected(made: Path) -> Any:
    return msgspec.json.decode(gzip.decompress((made / EXPECTED).read_bytes()))


def write_expected(made: Path, found: Any) -> None:
    text = msgspec.json.format(msgspec.json.encode(found), indent=1) + b"\n"
    (made / EXPECTED).write_bytes(gzip.compress(text, mtime=0))


def copy(made: Path, folder: Path) -> None:
    """Copy a kept data folder to the new folder `folder`."""
    folder.mkdir()
    shutil.copy(made / DATA, folder)
    for log in made.glob("log.*"):  # since format 2
        shutil.copytree(log, folder / log.name)


def copy_killed(made: Path, folder: Path) -> None:
    """Copy the folder of a node that was killed. Its newest segment ends with zeros, which were not kept."""
    copy(made, folder)
    os.truncate(max(folder.rglob("*.wal")), 16 << 20)


def of_view(view: View) -> dict[str, Any]:
    """Return every queue and topic by name."""
    queues = {info.key: info for namespace in namespaces(view) for info in view.queues(namespace, limit=1000)[0]}
    topics = {topic.key: topic for namespace in namespaces(view) for topic in view.topics(namespace, limit=1000)[0]}
    found: dict[str, Any] = {
        "clocks": (view.lease_ms, view.wall_ms),
        "sums": view.sums(),
        "queues": queues,
        "partitions": {key: view.partitions(key) for key in {name.rpartition(".")[0] for name in queues} - {""}},
        "messages": {key: {state: _page(view, key, state) for state in STATES} for key in queues},
        "redrives": {key: view.redrive(key) for key in queues},
        "topics": topics,
        "tokens": view.tokens(1000)[0],
        "schedules": [each for namespace in namespaces(view) for each in view.schedules(namespace, limit=1000)[0]],
        "subscriptions": {key: dict(view.subscriptions(key)) for key in topics},
    }
    notes = {key: dict(view.metadata(key)) for key in queues if view.metadata(key)}
    if notes:  # since machine version 6
        found["notes"] = notes
    topic_notes = {key: dict(view.topic_metadata(key)) for key in topics if view.topic_metadata(key)}
    if topic_notes:  # since machine version 7
        found["topic_notes"] = topic_notes
    holders = {key: view.active_leases(key, 1000) for key in queues if view.active_leases(key, 1)}
    if holders:  # since machine version 8
        found["holders"] = holders
    ended = {key: _ended(view, info) for key, info in queues.items()}
    if any(ended.values()):  # since machine version 9
        found["ended"] = ended
    batches = view.batches(None, limit=1000)[0]
    if batches:  # since machine version 10
        found["batches"] = [(one, view.batch_results(one.number, 0, 1000)) for one in batches]
        found["options"] = {key: dict(view.options(key)) for key in queues}
        found["stories"] = {key: _stories(view, info) for key, info in queues.items()}
    if failures := [failure for one in batches if (failure := view.batch_failure(one.key))]:  # since version 27
        found["batch failures"] = failures
    sent = {key: _sent_steps(view, info) for key, info in queues.items()}
    if any(sent.values()):  # since machine version 24
        found["sent_steps"] = sent
    if "default/named" in queues:  # since machine version 25
        found["named_jobs"] = [view.named_jobs("default/named", f"row {row}") for row in range(4)]
    # Encode and decode it, so that it equals data read from a file.
    read: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(_plain(found)))
    return read


def namespaces(view: View) -> list[str]:
    """Return the namespaces of the queues."""
    return sorted({info.key.partition("/")[0] for info in view.queues(None, limit=1000)[0]})


def _ended(view: View, queue: QueueInfo) -> dict[str, Any]:
    """Return what is known of the queue's messages beside their contents, also of those that are gone."""
    found = {}
    for priority, number in product(range(10), range(1, queue.enqueued + 1)):
        place = queue.number, priority, number
        known = view.outcome(place), view.job(place)
        if any(known):
            found[f"{priority}-{number}"] = known
    return found


def _sent_steps(view: View, queue: QueueInfo) -> dict[str, Any]:
    places = product(range(10), range(1, queue.enqueued + 1))
    found = {f"{priority}-{number}": view.sent_by((queue.number, priority, number)) for priority, number in places}
    return {place: record for place, record in found.items() if record is not None}


def _stories(view: View, queue: QueueInfo) -> dict[str, Any]:
    """Return what has happened to the queue's messages, also to those that are gone."""
    found = {}
    for priority, number in product(range(10), range(1, queue.enqueued + 1)):
        place = queue.number, priority, number
        known = view.history(place), view.finished_history(place), view.moved_to(place)
        if known != (HistoryRecord(), None, None):
            found[f"{priority}-{number}"] = known
    return found


def _page(view: View, key: str, state: Any) -> list[PeekedMessage]:
    found, cursor = view.peek(key, state, 1000)
    assert cursor is None
    for message in found:
        assert (one := view.message(key, message.priority, message.number)) is not None
        assert one[:7] == message[:7]
    return found


def _plain(value: Any) -> Any:
    """Turn structs and named tuples into objects, so that newer fields can be left out of a comparison."""
    if fields := getattr(value, "__struct_fields__", None) or getattr(value, "_fields", None):
        kind = type(value).__name__
        return {_RECORDED_NAMES.get(f"{kind}.{name}", name): _plain(getattr(value, name)) for name in fields}
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return value


def as_known(found: Any, known: Any) -> Any:
    """Return `found` without the fields that `known` does not have."""
    if isinstance(found, dict) and isinstance(known, dict):
        return {key: as_known(value, known[key]) for key, value in found.items() if key in known}
    if isinstance(found, list) and isinstance(known, list) and len(found) == len(known):
        return [as_known(one, other) for one, other in zip(found, known, strict=True)]
    return found
