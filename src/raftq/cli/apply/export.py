"""Builds a file from a running cluster, such that `raftq apply` finds nothing to change."""

import json
from base64 import b64encode
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from raftq.cli.apply import values
from raftq.cli.apply.reads import archive_mode, as_partition, if_exists
from raftq.cli.apply.sources import Table
from raftq.cli.common.output import echo
from raftq.cli.queues.queue_setting_options import DEFAULT, SETTINGS
from raftq.client.encoding.body_encoding import JsonText
from raftq.client.encoding.codec import is_encoded

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: Reports what the file cannot contain, and why.
Skip = Callable[[str], None]


async def read_cluster(client: AsyncClient, name: str, prefix: str, skip: Skip) -> Table:
    """Return the content of the file."""
    queues = await _queues(client, prefix, skip)
    topics = {}
    schedules = {}
    for topic in await client.topics(prefix=prefix):
        topics[topic["name"]] = {"partitions": topic["partitions"]} if topic["partitions"] else {}
        for found in await if_exists(client.subscriptions(topic["name"])) or []:
            if found.get("sns"):
                skip(f"the subscription of {found['queue']} to {topic['name']}: it was made through SNS")
            elif found["queue"] in queues:
                queues[found["queue"]].setdefault("subscriptions", {})[topic["name"]] = found["filter"]
            elif found["queue"].startswith(prefix):
                skip(f"the subscription of {found['queue']} to {topic['name']}: a file cannot name a single partition")
    for queue, table in queues.items():
        if not _fits_toml(table.get("subscriptions", {})):
            skip(f"the subscriptions of {queue}: a filter has a value that TOML lacks, such as null")
            del table["subscriptions"]
    await _omit_inheriting_queues(client, queues, prefix, skip)
    for listed in await client.schedules(prefix=prefix):
        state = await if_exists(client.schedule(listed["name"]))  # a list does not have the exact text of a body
        if state is None:
            continue
        if (owner := values.owner_of(state)) not in (None, name):
            skip(f"the schedule {state['name']}: it belongs to the file named {owner!r}")
        elif is_encoded(state["message"]["body"]):
            skip(f"the schedule {state['name']}: its body is encrypted")
        else:
            schedules[state["name"]] = _schedule(state)
    content = {"name": name, "prefix": prefix, "queues": queues, "topics": topics, "schedules": schedules}
    return {key: value for key, value in content.items() if value}


async def _queues(client: AsyncClient, prefix: str, skip: Skip) -> dict[str, Table]:
    states = {state["name"]: state for state in await client.queues(prefix=prefix)}
    # The list has the partitions of a queue, but not the queue itself.
    for shared, number in filter(None, map(as_partition, list(states))):
        if number == 0 and shared not in states and shared.startswith(prefix):
            state = await if_exists(client.queue_settings(shared))
            if state is not None and state["partitions"]:
                states[shared] = state
                for partition in range(state["partitions"]):
                    states.pop(f"{shared}.{partition}", None)
    queues = {}
    for name, state in sorted(states.items()):
        table = {key: values.with_units(key, value) for key, value in values.non_default_settings(state).items()}
        if table:
            _omit_declared_values(name, table, await client._declarations(name), skip)
        if (dead := table.get("dead_letter_queue")) and not _is_read_as_name(dead):
            skip(f"the dead-letter queue of {name}: a file cannot name a queue {dead!r} there")
            del table["dead_letter_queue"]
        mode = await archive_mode(client, name)
        queues[name] = table | ({} if mode == values.ARCHIVE_DEFAULT else {"archive": mode})
    return queues


def _omit_declared_values(name: str, table: Table, declarations: Mapping[str, Table], skip: Skip) -> None:
    """A declared value in a file would overrule the next release. One that no worker declares stays as a protection."""
    of_group_rate = ("max_leased_per_group", "rate_seconds") if "group_rate_limit" in table else ()
    states = {key: declarations[key]["state"] for key in table if key in declarations and key not in of_group_rate}

    if declared := [key for key, state in states.items() if state == "declared"]:
        skip(f"the {', '.join(declared)} of {name}: the code of its workers declares that")
    for key in declared:
        del table[key]

    if lapsed := [key for key, state in states.items() if state == "no_longer_declared"]:
        advice = "If its workers are only stopped, delete that from the file, which would overrule their next release"
        echo(f"raftq: exported the {', '.join(lapsed)} of {name}, which is no longer declared. {advice}", err=True)


async def _omit_inheriting_queues(client: AsyncClient, queues: dict[str, Table], prefix: str, skip: Skip) -> None:
    """Declaring an implicit dead-letter queue would create an ordinary one elsewhere, which inherits no retention."""
    for details in await client._queues_in_detail(prefix):
        name = details["name"]
        if "inherited_retention_seconds" not in details or name not in queues:
            continue

        if queues[name]:
            skip(f"the retention that {name} inherits: declare one, for a cluster that lacks this queue")
        else:
            del queues[name]


def _is_read_as_name(dead_letter_queue: str) -> bool:
    try:
        return bool(SETTINGS["dead_letter_queue"].parse(dead_letter_queue) != DEFAULT)
    except ValueError:
        return False


def _schedule(state: Mapping[str, Any]) -> Table:
    definition = values.schedule_definition(state)
    message = definition.pop("message")
    body = message.pop("body", None)
    fields = _body_fields(body) | {key: values.with_units(key, value) for key, value in message.items()}
    table = {key: values.with_units(key, value) for key, value in definition.items()}
    return table | ({"message": fields} if fields else {})


def _body_fields(body: Any) -> Table:
    if isinstance(body, bytes):
        return {"body": b64encode(body).decode(), "encoding": "base64"}
    value = json.loads(body.text) if isinstance(body, JsonText) else body
    if value is None:
        return {}
    if _fits_toml(value) and values.is_same_json(value, body):
        return {"body": value}
    return {"body_json": body.text.decode()}


def _fits_toml(value: Any) -> bool:
    if isinstance(value, dict | list):
        return all(map(_fits_toml, value.values() if isinstance(value, dict) else value))
    return value is not None and not (isinstance(value, int) and not -(1 << 63) <= value < 1 << 63)
