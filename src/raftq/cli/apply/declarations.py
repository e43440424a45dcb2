"""Validates the merged files with the node's own schemas, and converts them to the fields of API requests."""

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, get_args

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.decode_errors import decode_problem
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import QueueRequest, ScheduleRequest, SubscriptionRequest, TopicRequest
from raftq.api.http.responses import JSON
from raftq.api.interfaces import Limits
from raftq.api.routes.messages import message_content
from raftq.cli.apply.sources import KeyPath, Sources, Table, dotted
from raftq.cli.apply.values import ARCHIVE_DEFAULT, MESSAGE_KEYS, OWNER, QUEUE_KEYS, SCHEDULE_KEYS, rounded
from raftq.cli.queues.queue_setting_options import DEFAULT, SETTINGS
from raftq.client.encoding.body_encoding import JsonText, encode_json
from raftq.common import units
from raftq.node.settings.config_file import closest_name
from raftq.queues import message_format
from raftq.queues.features.schedules.schedules import SCHEDULE_BYTES_MAX, TICK_ATTRIBUTES
from raftq.queues.features.topics import filters
from raftq.requests import ArchiveMode

_TOP_KEYS = ("name", "prefix", "queues", "topics", "schedules")
_MESSAGE_KEYS = (*MESSAGE_KEYS, "body_json")
#: The settings whose value may be a table. Any other table inside a queue, topic or schedule is an unquoted name.
_TABLES = ("backoff", "subscriptions", "message")


@dataclass
class DeclaredQueue:
    #: The settings that the file names. None resets a setting.
    settings: Table
    #: None if the file does not have the key.
    archive: ArchiveMode | None
    #: Topic -> filter. None if the file does not have the key.
    subscriptions: dict[str, Table] | None


class Declarations:
    """What the files declare. The constructor raises Fatal for everything that is wrong on any cluster."""

    def __init__(self, sources: Sources) -> None:
        self.error = sources.error
        top = self._table((), sources.values, _TOP_KEYS)
        if "name" not in top:
            raise self.error((), 'the file needs a name, which marks its schedules: begin it with name = "shop"')
        self.name = self._name(("name",), top["name"])
        self.prefix = top.get("prefix", "")
        if not isinstance(self.prefix, str):
            raise self.error(("prefix",), 'give text, as prefix = "shop."')
        self.queues = {path[1]: self._queue(path, value) for path, value in self._entries(top, "queues")}
        #: Topic -> its number of partitions.
        self.topics = {path[1]: self._topic(path, value) for path, value in self._entries(top, "topics")}
        #: Schedule -> the request that defines it.
        self.schedules = {path[1]: self._schedule(path, value) for path, value in self._entries(top, "schedules")}
        #: The schedules with `enabled = false`. They were validated too, which finds a misspelt name in a later file.
        self.disabled_schedules = {name for name in self.schedules if not top["schedules"][name].get("enabled", True)}

    def _entries(self, top: Table, kind: str) -> Iterator[tuple[KeyPath, Any]]:
        for name, value in self._table((kind,), top.get(kind, {})).items():
            if not self._name((kind, name), name).startswith(self.prefix):
                raise self.error((kind, name), f"the name does not begin with the file's prefix {self.prefix!r}")
            yield (kind, name), value

    def _queue(self, path: KeyPath, value: Any) -> DeclaredQueue:
        table = self._table(path, value, (*QUEUE_KEYS, "archive", "subscriptions"))
        fields = {key: self._setting((*path, key), value) for key, value in table.items() if key in QUEUE_KEYS}
        request = self._decode(path, fields, QueueRequest)
        settings = {key: rounded(msgspec.to_builtins(getattr(request, key))) for key in fields}
        if settings.get("dead_letter_queue") is not None:
            self._name((*path, "dead_letter_queue"), settings["dead_letter_queue"])
        if (backoff := settings.get("backoff")) and backoff["max_seconds"] < backoff["initial_seconds"]:
            raise self.error((*path, "backoff", "max_seconds"), "give at least initial_seconds")
        archive: Any = ARCHIVE_DEFAULT if table.get("archive") == DEFAULT else table.get("archive")
        if archive not in (None, *get_args(ArchiveMode)):
            raise self.error((*path, "archive"), "give " + " or ".join(map(json.dumps, get_args(ArchiveMode))))
        subscriptions = table.get("subscriptions")
        if subscriptions is not None:
            for topic, conditions in self._table((*path, "subscriptions"), subscriptions).items():
                self._check_subscription((*path, "subscriptions", topic), conditions)
        return DeclaredQueue(settings, archive, subscriptions)

    def _setting(self, path: KeyPath, value: Any) -> Any:
        """Parse a text as the command line does."""
        if value == DEFAULT:
            return None
        if isinstance(value, str) and path[-1] in SETTINGS:
            with self._located(path):
                return SETTINGS[path[-1]].parse(value)
        return self._durations(path, value) if isinstance(value, dict) else value

    def _durations(self, path: KeyPath, table: Table) -> Table:
        converted = dict(table)
        for key, value in table.items():
            if key.endswith("_seconds") and isinstance(value, str):
                with self._located((*path, key)):
                    converted[key] = units.seconds(value)
        return converted

    def _check_subscription(self, path: KeyPath, conditions: Any) -> None:
        self._name(path, path[-1])
        for key, value in self._table(path, conditions).items():
            if isinstance(value, dict) and not key.startswith("$"):
                hint = f'give a list of values. If {path[-1]}.{key} is the topic, write it as "{path[-1]}.{key}"'
                raise self.error((*path, key), hint)
        with self._located(path):
            filters.parse(self._json(path, conditions))
            msgspec.convert({"filter": conditions}, SubscriptionRequest)

    def _topic(self, path: KeyPath, value: Any) -> int | None:
        return self._decode(path, self._table(path, value, TopicRequest.__struct_fields__), TopicRequest).partitions

    def _schedule(self, path: KeyPath, value: Any) -> Table:
        for key in _MESSAGE_KEYS:
            if isinstance(value, dict) and key in value:
                raise self.error((*path, key), f"this is a field of the message: write message.{key}")
        fields = self._durations(path, self._table(path, value, (*SCHEDULE_KEYS, "enabled")))
        if not isinstance(fields.pop("enabled", True), bool):
            raise self.error((*path, "enabled"), "give true or false, without quotes")
        for first, second in (("cron", "interval_seconds"), ("queue", "topic")):
            if (first in fields) == (second in fields):
                raise self.error(path, f"give either {first} or {second}")
        if "time_zone" in fields and "cron" not in fields:
            raise self.error((*path, "time_zone"), "is only for cron: leave it out with an interval")
        target = "queue" if "queue" in fields else "topic"
        self._name((*path, target), fields[target])
        message = fields["message"] = self._message((*path, "message"), fields.get("message", {}))
        request = self._decode(path, fields, ScheduleRequest)
        with self._located((*path, "message")):
            packed = message_content.pack(request.message, JSON, "", Limits())
            if len(packed) > SCHEDULE_BYTES_MAX:
                raise ValueError(f"the message of a schedule has at most {SCHEDULE_BYTES_MAX:,} bytes")
        if message.pop("encoding", None):
            message["body"] = bytes(message_format.unpack_message(packed).body)
        message["delay_seconds"] = rounded(request.message.delay_seconds)
        return fields | {"interval_seconds": rounded(request.interval_seconds)}

    def _message(self, path: KeyPath, value: Any) -> Table:
        message = self._durations(path, self._table(path, value, _MESSAGE_KEYS))
        for first, second in (("body", "body_json"), ("encoding", "body_json"), ("dedup_until", "replace_key")):
            if first in message and second in message:
                raise self.error((*path, second), f"give either {first} or {second}")
        if message.get("encoding", "base64") != "base64":
            raise self.error((*path, "encoding"), 'give "base64", or use body_json for JSON text')
        text = message.pop("body_json") if "body_json" in message else self._json((*path, "body"), message.get("body"))
        with self._located((*path, "body_json")):
            if not isinstance(text, str | bytes):
                raise ValueError("give JSON as text, such as '{\"until\": null}'")
            message["body"] = JsonText(text)
        attributes = self._table((*path, "attributes"), message.get("attributes", {}))
        for key in (OWNER, *TICK_ATTRIBUTES):
            if key in attributes:
                raise self.error((*path, "attributes", key), "raftq sets this attribute: choose another name")
        return message | {"attributes": attributes | {OWNER: self.name}}

    def _table(self, path: KeyPath, value: Any, keys: Collection[str] | None = None) -> Table:
        """Check that the value is a table, and that it has only the given keys."""
        if not isinstance(value, dict):
            header = f"{path[0]}.NAME" if len(path) == 1 else dotted(path)
            raise self.error(path, f"give a table, as [{header}]")
        for key, inner in value.items():
            if len(path) == 2 and isinstance(inner, dict) and key not in _TABLES:
                self._refuse_unquoted_name(path, key, inner, keys or ())
            if keys is not None and key not in keys:
                raise self.error((*path, key), _explain_unknown(key, keys))
        return value

    def _refuse_unquoted_name(self, path: KeyPath, key: str, inner: Table, keys: Collection[str]) -> None:
        if inner and key not in keys and closest_name(key, _TABLES, 0.8):
            return  # a misspelt setting
        words = [key]
        while rest := [word for word, value in inner.items() if isinstance(value, dict) and word not in _TABLES]:
            words.append(rest[0])
            inner = inner[rest[0]]
        quoted = dotted((path[0], ".".join((path[1], *words))))
        raise self.error((*path, *words), f"in TOML, a dot begins a table: put the name into quotes, as [{quoted}]")

    def _name(self, path: KeyPath, value: Any) -> str:
        if not isinstance(value, str) or not value:
            raise self.error(path, "give a name in quotes")
        try:
            identifiers.queue_key(value, "name")
        except Problem as problem:
            raise self.error(path, problem.detail.removeprefix("name: ")) from None
        return value

    def _json(self, path: KeyPath, value: Any) -> bytes:
        """Encode a value as JSON, which has neither TOML's dates and times, nor nan and inf."""
        with self._located(path):
            json.dumps(value, allow_nan=False, default=_refuse_date)
        return encode_json(value)

    def _decode[T](self, path: KeyPath, fields: Table, kind: type[T]) -> T:
        for key, value in fields.items():
            self._json((*path, key), value)
        try:
            return msgspec.json.decode(encode_json(fields), type=kind)
        except msgspec.ValidationError as error:
            field, _, cause = decode_problem(error, None, kind).detail.partition(": ")
            raise self.error((*path, *field.split(".")), cause) from None

    @contextmanager
    def _located(self, path: KeyPath) -> Iterator[None]:
        try:
            yield
        except (ValueError, Problem) as error:
            raise self.error(path, str(error)) from None
        except RecursionError:
            raise self.error(path, "the value is nested too deeply: a body can have 64 levels") from None


def _refuse_date(value: object) -> None:
    if not isinstance(value, JsonText):
        raise ValueError(f"JSON has no dates or times: put {value} into quotes")


def _explain_unknown(key: str, keys: Collection[str]) -> str:
    if key == "paused":
        instead = ", or switch the schedule off with enabled = false" if "enabled" in keys else ""
        return f"a file cannot pause or resume: use `raftq queues pause` or `raftq schedules pause`{instead}"
    if key in ("name", "prefix"):
        return f"move {key} to the top of the file, above the first table"
    close = next((other for other in keys if other == f"{key}_seconds"), None) or closest_name(key, keys)
    return f"there is no such key: did you mean {close}?" if close else f"there is no such key: use {', '.join(keys)}"
