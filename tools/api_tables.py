"""Generates the tables of the HTTP API's pages from the declarations that also feed the OpenAPI document.

To change a text, edit the handler's docstring, the field's `#:` comment, or `api/openapi/route_metadata.py`.
"""

import inspect
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec
from msgspec.inspect import ListType, StructType

from raftq import requests
from raftq.api.http import request_schemas as req
from raftq.api.http import response_schemas as resp
from raftq.api.http.problems import KINDS
from raftq.api.inspection.group_stats import Group
from raftq.api.monitoring.secret_status import NodeSecrets
from raftq.api.openapi.generator import field_descriptions, problem_description, summary_and_description
from raftq.api.openapi.route_metadata import QUERY
from raftq.api.request.routing import Route
from raftq.api.route_table import ROUTES

#: Fields that api.md explains once for all requests.
_COMMON_FIELDS = {"request_id", "request_seconds"}
#: A table of routes does not list the fields of larger objects.
_LISTED_FIELDS_MAX = 12
#: Objects whose fields are described after the table of their routes.
_DESCRIBED_BELOW = {
    req.BatchRequest,
    req.CreateTokenRequest,
    req.EditMessageRequest,
    req.RedriveRequest,
    resp.Batch,
    resp.MoveStep,
    resp.Redrive,
    resp.Schedule,
}


def _table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    first, *rest = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    return "\n".join([first, "|---" * len(header) + "|", *rest])


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def routes(pattern: str) -> str:
    """Describe the routes whose path matches the regular expression."""
    matching = [route for route in ROUTES if route.method != "HEAD" and re.search(pattern, route.pattern)]
    rows = [_route_row(route) for route in matching]
    return _table(("Route", "Effect", "Fields"), _merge_equal_rows(rows))


def _merge_equal_rows(rows: Iterable[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Join the rows that differ only in their first cell."""
    names: dict[tuple[str, ...], list[str]] = {}
    for name, *cells in rows:
        names.setdefault(tuple(cells), []).append(name)
    return [("<br>".join(merged), *cells) for cells, merged in names.items()]


def _route_row(route: Route) -> tuple[str, ...]:
    summary, description = summary_and_description(route.handler)
    lines = []
    if query := sorted(route.query - {"consistency"}):
        lines.append(f"Query: {_quoted(query)}")
    if isinstance(route.request_schema, req.Schema) and (body := _outline(route.request_schema.struct)):
        lines.append(f"Body: {body}")
    statuses: dict[str, list[str]] = {}
    for status, response in route.responses.items():
        statuses.setdefault(_outline(response), []).append(str(status))
    lines += [f"{' or '.join(codes)}: {text}" for text, codes in statuses.items()]
    return f"`{route.method} {route.pattern}`", f"{summary}. {description}".strip(), "<br>".join(lines)


def _outline(body: Any) -> str:
    """List the fields of a request or response body, or describe the body if there are too many."""
    if body is None:
        return "No body."
    if isinstance(body, resp.MediaBody):
        return body.description + (f" Headers: {_quoted(body.headers)}" if body.headers else "")
    if body in _DESCRIBED_BELOW:
        return "See below."
    if issubclass(body, resp.Counts):
        own_fields = [name for name in body.__struct_fields__ if name not in resp.Counts.__struct_fields__]
        return f"The stats below, with {_quoted(own_fields)}"
    if len(body.__struct_fields__) > _LISTED_FIELDS_MAX:
        return " ".join(inspect.cleandoc(body.__doc__).split()).partition(". ")[0].removesuffix(".") + "."
    return ", ".join(
        _field_outline(field) for field in msgspec.structs.fields(body) if field.name not in _COMMON_FIELDS
    )


def _field_outline(field: msgspec.structs.FieldInfo) -> str:
    match msgspec.inspect.type_info(field.type):
        case ListType(item_type=StructType(fields=inner)) if len(inner) <= _LISTED_FIELDS_MAX:
            return f"`{field.name}` (each with {_quoted(one.name for one in inner)})"
    return f"`{field.name}`"


def _field_rows(struct: type[msgspec.Struct], omitted: Iterable[str]) -> list[tuple[str, str]]:
    """Return the name and the description of each field. Raises KeyError if a field has no `#:` comment."""
    descriptions = field_descriptions(struct)
    skipped = {*_COMMON_FIELDS, *omitted}
    return [(f"`{name}`", descriptions[name]) for name in struct.__struct_fields__ if name not in skipped]


def fields(subject: str, struct: type[msgspec.Struct], omitted: Iterable[str] = ()) -> str:
    return _table((f"Field of {subject}", "Meaning"), _field_rows(struct, omitted))


def settlement_fields() -> str:
    structs: dict[str, type[msgspec.Struct]] = {
        "ack": req.AckRequest,
        "nack": requests.NackRequest,
        "release": requests.ReleaseRequest,
        "reject": requests.RejectRequest,
        "extend": req.ExtendWithProgressRequest,
    }
    rows = [(f"`{verb}`", *row) for verb, struct in structs.items() for row in _field_rows(struct, ["receipts"])]
    return _table(("Route", "Optional field", "Meaning"), rows)


def parameters(*names: str) -> str:
    return _table(("Parameter", "Meaning"), [(f"`{name}`", QUERY[name]["description"]) for name in names])


def request_id_routes() -> str:
    """List the routes whose body can have a `request_id`."""
    return "\n".join(
        f"- `{route.method} {route.pattern}`"
        for route in ROUTES
        if isinstance(route.request_schema, req.Schema)
        and "request_id" in route.request_schema.struct.__struct_fields__
    )


def problem_types() -> str:
    rows = [(str(status), f"`{kind}`", problem_description(kind)) for kind, (status, _) in KINDS.items()]
    return _table(("Status", "Type", "Meaning"), sorted(rows))


#: The function that generates each table, by page and by the name in its marker comments.
_TABLES_BY_PAGE: dict[str, dict[str, Callable[[], str]]] = {
    "reference/api.md": {
        "message fields": partial(fields, "a message", req.MessageRequest),
        "lease fields": partial(fields, "the request", req.LeaseRequest),
        "lease response fields": partial(fields, "the response", resp.LeaseResponse),
        "leased message fields": partial(fields, "a leased message", resp.LeasedMessage),
        "settlement routes": partial(routes, "/(ack|nack|release|reject|extend)$"),
        "settlement fields": settlement_fields,
        "curl routes": partial(routes, "^/q/"),
        "job routes": partial(routes, "/messages/{id}(?!/edit)|/jobs(/lookup)?$|/cancellations$"),
        "job fields": partial(fields, "a job", resp.JobState, ["id"]),
        "batch routes": partial(routes, "^/v1/batches"),
        "batch fields": partial(fields, "the definition", req.BatchRequest),
        "batch status fields": partial(fields, "a batch", resp.Batch, ["name"]),
        "follow-up fields": partial(fields, "a follow-up", req.FollowUpRequest, req.MessageRequest.__struct_fields__),
        "routes with request ids": request_id_routes,
        "problem fields": partial(fields, "an error", resp.ProblemResponse, ["type", "title", "status"]),
        "problem types": problem_types,
    },
    "reference/api-queues.md": {
        "queue routes": partial(
            routes, "^/v1/queues(/{queue}(/purge|/retention|/copies|/restores|/notes|/limits|/declaration)?)?$"
        ),
        "pause routes": partial(routes, "{queue}/(pause|resume)$"),
        "pause fields": partial(fields, "`pause`", resp.Pause),
        "stats routes": partial(routes, "/(stats|history|handlers)$"),
        "stats fields": partial(fields, "the stats", resp.Counts),
        "diagnosis routes": partial(routes, "/(causes|muted|consumers|producers|leases/end|groups)$"),
        "group fields": partial(fields, "a group", Group),
        "search parameters": partial(parameters, "text", "filter", "reason", "group", "worker", "batch", "origin"),
        "search routes": partial(routes, "^/v1/messages$"),
        "routes by id": partial(routes, "/messages/(delete|ready|redrive)$"),
        "result fields": partial(fields, "a result", resp.BulkActionResult, ["id"]),
        "edit route": partial(routes, "/edit$"),
        "edit fields": partial(fields, "the request", req.EditMessageRequest),
        "dead letter routes": partial(routes, "{queue}/(reasons|origins|redrive)$"),
        "redrive fields": partial(fields, "the request", req.RedriveRequest),
        "redrive status fields": partial(fields, "the status", resp.Redrive, req.RedriveRequest.__struct_fields__),
        "move routes": partial(routes, "/move$"),
        "move fields": partial(fields, "the response", resp.MoveStep),
        "signal routes": partial(routes, "/signals(/delete|/copies)?$"),
        "topic routes": partial(routes, "^/v1/topics"),
        "schedule routes": partial(routes, "^/v1/schedules"),
        "schedule fields": partial(
            fields, "the state", resp.Schedule, ["name", *req.ScheduleRequest.__struct_fields__]
        ),
    },
    "reference/api-cluster.md": {
        "token routes": partial(routes, "^/v1/token"),
        "token fields": partial(fields, "a new token", req.CreateTokenRequest),
        "status routes": partial(routes, "^/(v1/cluster(/restarts)?$|healthz|readyz|metrics)"),
        "cluster fields": partial(fields, "the cluster", resp.Cluster, ["cluster_id", "term", "nodes"]),
        "node fields": partial(fields, "a node", resp.PeerStatus),
        "member routes": partial(routes, "^/v1/cluster/(leader|nodes|promote|demote|accept-clocks)"),
        "new node fields": partial(fields, "a new node", req.AddNodeRequest, ["id"]),
        "secret routes": partial(routes, "/secrets$"),
        "secret fields": partial(fields, "a node", NodeSecrets, ["node"]),
        "backup routes": partial(routes, "/(snapshot|backups|verify|digest)$"),
        "verification fields": partial(fields, "`verification`", resp.Verification),
        "activity routes": partial(routes, "/activity$"),
        "quarantine routes": partial(routes, "^/v1/quarantines|/void$"),
    },
}
TABLES = {(page, mark): table for page, tables in _TABLES_BY_PAGE.items() for mark, table in tables.items()}
