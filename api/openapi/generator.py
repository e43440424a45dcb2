"""Generates the OpenAPI 3.1 document from the code, so that nothing in it is written twice.

The route table provides paths, request bodies and responses. The docstrings of the handlers, without method and path,
provide the summaries. Structs provide the schemas, and their `#:` comments the descriptions of fields. `problems.py`
provides the error responses. `route_metadata.py` adds the rest: path and query parameters, and the problems of
individual routes.
"""

import asyncio
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import msgspec

from raftq.api.http import headers, problems, static_files
from raftq.api.http.headers import FORWARD
from raftq.api.http.request_schemas import Schema
from raftq.api.http.response_schemas import MediaBody, ProblemResponse
from raftq.api.http.responses import JSON, MSGPACK, Response
from raftq.api.interfaces import Limits
from raftq.api.openapi.published_names import REF_PREFIX, with_published_names
from raftq.api.openapi.route_metadata import NAME, PATH, PROBLEM_NOTES, PROBLEMS, QUERY
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Handler, Permission, Route

_MEDIA_SCHEMAS = {"application/octet-stream": {"type": "string", "format": "binary"}}

#: Fragment of a route's path -> the problem type that is returned if the named resource does not exist.
_UNKNOWN = {
    "{queue}": "unknown-queue",
    "/messages/{id}": "unknown-message",
    "{topic}": "unknown-topic",
    "/subscriptions/{queue}": "unknown-subscription",
    "{schedule}": "unknown-schedule",
    "{batch}": "unknown-batch",
    "/tokens/{id}": "unknown-token",
    "{node}": "unknown-node",
}
#: The routes that read the header `Rq-Request-Id`.
_WITH_REQUEST_ID_HEADER = (
    "DELETE /v1/queues/{queue}",
    "DELETE /v1/queues/{queue}/redrive",
    "DELETE /v1/topics/{topic}",
    "DELETE /v1/topics/{topic}/subscriptions/{queue}",
    "DELETE /v1/schedules/{schedule}",
)
#: Prefixes of the paths that accept the `Raftq-Namespace` header.
_NAMESPACED = (
    "/v1/queues",
    "/v1/jobs",
    "/v1/cancellations",
    "/v1/topics",
    "/v1/transactions",
    "/v1/schedules",
    "/v1/batches",
    "/v1/stream",
    "/v1/events",
    "/q/",
)
_PARAMETERS = re.compile(r"{(\w+)}")
#: Matches method and path at the start of a handler's docstring, such as `POST /v1/queues/{queue}/lease: `.
_METHOD_AND_PATH = re.compile(r"[A-Z]+ /\S*[^\s:,.]?[:,.]?\s*")
_CLASS = re.compile(r"^class (\w+).*\n((?:(?:[ )].*)?\n)*)", re.MULTILINE)
_FIELD = re.compile(r"((?:^ *#: ?.*\n)+)^ *(\w+):", re.MULTILINE)
#: Name of the security scheme in the OpenAPI document.
_TOKEN = "token"  # noqa: S105 - its name
_REF = REF_PREFIX + "{name}"


def make_handler(routes: Callable[[], Iterable[Route]]) -> Handler:
    """Return the route handler that serves the OpenAPI document of these routes."""

    @cache
    def encoded(limits: Limits, tokens_required: bool) -> bytes:
        return msgspec.json.encode(document(routes(), limits, tokens_required=tokens_required))

    async def read(ctx: RequestContext) -> Response:
        """GET /openapi.json: Describe this API."""
        # Generate the document in a thread. In the event loop, it would delay a leader's heartbeats.
        text = await asyncio.to_thread(encoded, ctx.node.limits, ctx.node.tokens_required)
        return static_files.respond(ctx.request, text, JSON)

    return read


def document(routes: Iterable[Route], limits: Limits, *, tokens_required: bool = False) -> dict[str, Any]:
    """Return the OpenAPI document of the routes, for a node with these limits.

    A test checks that the routes and handlers provide everything that the document needs.
    """
    routes = list(routes)
    schemas = _Schemas(routes)
    ids = operation_ids(routes)
    responses: dict[str, Any] = {}
    paths: dict[str, Any] = defaultdict(dict)
    for route in routes:
        operation = _operation(route, ids, schemas, responses)
        paths[route.pattern][route.method.lower()] = operation | _security(route, tokens_required=tokens_required)
    result = {
        "openapi": "3.1.0",
        "info": {
            "title": "raftq",
            "version": "1",
            "summary": "A message queue for work you cannot lose.",
            "description": "Send a request to any node. If only the leader can answer, other nodes redirect it "
            f"(307), or proxy it if you send `{FORWARD}: proxy`. Unknown fields and parameters are refused.",
        },
        "servers": [{"url": "/"}],
        "tags": [{"name": name} for name in dict.fromkeys(route.tag for route in routes)],
        "paths": paths,
        "components": {
            "schemas": schemas.components,
            "responses": responses,
            "securitySchemes": {_TOKEN: {"type": "http", "scheme": "bearer", "bearerFormat": "rq_..."}},
        },
    }
    return with_published_names(_with_limits(result, limits))


def _security(route: Route, *, tokens_required: bool) -> dict[str, Any]:
    """Return the security requirements of an operation.

    A node that requires no tokens also accepts requests with one.
    """
    if route.needs is Permission.NOTHING:
        return {"security": []}
    token_optional = not tokens_required or route.needs is Permission.HEALTH
    return {"security": [{_TOKEN: []}, *([{}] if token_optional else [])], "x-raftq-needs": route.needs.value}


def operation_ids(routes: Iterable[Route]) -> dict[Route, str]:
    """Return the operation id `{tag}_{handler}` of each route.

    If several routes share a handler, all but the first get their HTTP method as a suffix.
    """
    ids: dict[Route, str] = {}
    for route in routes:
        name = f"{route.tag}_{route.handler.__name__}"
        ids[route] = f"{name}_{route.method.lower()}" if name in ids.values() else name
    return ids


def _operation(route: Route, ids: dict[Route, str], schemas: _Schemas, responses: dict[str, Any]) -> dict[str, Any]:
    summary, description = summary_and_description(route.handler)
    is_head = route.method == "HEAD"
    successes = {str(status): schemas.response(body, head=is_head) for status, body in route.responses.items()}
    operation = {
        "operationId": ids[route],
        "tags": [route.tag],
        "summary": summary,
        "parameters": _parameters(route),
        "responses": successes | _failures(route, responses),
    }
    if description:
        operation["description"] = description
    if route.request_schema is not None:
        operation["requestBody"] = schemas.request(route.request_schema)
    return operation


def summary_and_description(handler: Handler) -> tuple[str, str]:
    """Split the handler's docstring, without method and path, into its first sentence and the rest."""
    text = " ".join((inspect.getdoc(handler) or "").split())
    text = _METHOD_AND_PATH.sub("", text, count=1) if _METHOD_AND_PATH.match(text) else text
    summary, _, rest = text.partition(". ")
    return summary[:1].upper() + summary[1:].removesuffix("."), rest


def _parameters(route: Route) -> list[dict[str, Any]]:
    path_names = _PARAMETERS.findall(route.pattern)
    result = [_parameter("path", name, PATH.get(name, NAME)) | {"required": True} for name in path_names]
    result += [_parameter("query", name, QUERY.get(name, {"type": "string"})) for name in sorted(route.query)]
    if route.pattern.startswith(_NAMESPACED):
        text = "Namespace of the request. The default is the token's namespace if it has one, and otherwise `default`."
        result.append(_parameter("header", headers.NAMESPACE, NAME | {"description": text}))
    if f"{route.method} {route.pattern}" in _WITH_REQUEST_ID_HEADER:
        text = "Idempotency key. A retry with the same value leaves alone what was created under this name meanwhile."
        schema = {"type": "string", "pattern": "^[!-~]{1,128}$", "description": text}
        result.append(_parameter("header", headers.REQUEST_ID, schema))
    if may_need_leader(route) and not route.proxied:
        text = "proxy: a node that does not lead passes the request on, instead of redirecting it."
        result.append(_parameter("header", FORWARD, {"enum": ["proxy"], "description": text}))
    return result


def _parameter(where: str, name: str, schema: dict[str, Any]) -> dict[str, Any]:
    parameter_fields = {name: schema[name] for name in ("description", "example", "required") if name in schema}
    return {
        "name": name,
        "in": where,
        "schema": {k: v for k, v in schema.items() if k not in parameter_fields},
    } | parameter_fields


def may_need_leader(route: Route) -> bool:
    return route.leader or "consistency" in route.query


#: The paths under which a change is refused if its queue, topic, batch or schedule is quarantined.
_MAY_BE_QUARANTINED = ("/v1/queues/", "/v1/topics/", "/v1/batches/", "/v1/schedules/", "/v1/transactions", "/q/")


def problem_types(route: Route) -> list[str]:
    """Return the slugs of all problem types that the route can respond with."""
    types = ["malformed", "other-cluster", "invalid", "internal", *PROBLEMS.get(f"{route.method} {route.pattern}", ())]
    if route.needs is not Permission.NOTHING:
        types += ["unauthorized", "forbidden", "not-formed", "no-leader"]
    if not route.always_served:
        types.append("stopping")
    if route.is_refused_by_standby:
        types.append("standby")
    if route.is_refused_when_replaced:
        types.append("replaced")
    if route.request_schema is not None or may_need_leader(route):
        # A node also reads the body of a request that it passes on to the leader.
        types += ["timeout", "too-large", "expectation-failed", "unsupported-media-type"]
    for part, kind in _UNKNOWN.items():
        creates = route.method == "PUT" and route.pattern.endswith(part)
        if part in route.pattern and not creates:
            types.append(kind)
    if may_need_leader(route):
        types += ["no-leader", "halted"] + ([] if route.proxied else ["not-leader"])
    if route.leader:
        types += ["overloaded", "outcome-unknown", "conflict"]
        types += [] if route.method == "GET" else ["stale-attempt"]
        types += ["quarantined"] if route.pattern.startswith(_MAY_BE_QUARANTINED) else []
    # A route that lists records can be refused with 429, because the number of concurrent scans is limited.
    if "limit" in route.query or "prefix" in route.query:
        types.append("overloaded")
    return sorted(set(types), key=list(problems.KINDS).index)


def _failures(route: Route, responses: dict[str, Any]) -> dict[str, Any]:
    """Return the route's error responses as status -> reference into `responses`, which all routes share."""
    statuses: dict[int, list[str]] = defaultdict(list)
    for kind in problem_types(route):
        statuses[problems.KINDS[kind][0]].append(kind)
    result = {}
    for status, types in sorted(statuses.items()):
        name = ".".join(types)
        responses[name] = _failure(status, types)
        result[str(status)] = {"$ref": f"#/components/responses/{name}"}
    return result


def problem_description(kind: str) -> str:
    return f"{problems.KINDS[kind][1]}. {PROBLEM_NOTES.get(kind, '')}".strip()


def _failure(status: int, types: list[str]) -> dict[str, Any]:
    only = {"properties": {"type": {"enum": [problems.TYPES + kind for kind in types]}, "status": {"const": status}}}
    about = " ".join(f"`{kind}`: {problem_description(kind)}" for kind in types)
    # With `allOf`, client generators omit the response, or create a class for each error of each route.
    schema = {"$ref": _REF.format(name=ProblemResponse.__name__)} | only
    headers = {
        307: "Location",
        401: "WWW-Authenticate",
        405: "Allow",
        429: "Retry-After",
        503: "Retry-After",
        507: "Retry-After",
    }
    result = {"description": about, "content": {problems.CONTENT_TYPE: {"schema": schema}}}
    if status in headers:
        result["headers"] = {headers[status]: {"schema": {"type": "string"}}}
    return result


class _Schemas:
    """The JSON Schemas of all structs in requests and responses."""

    def __init__(self, routes: Iterable[Route]) -> None:
        structs: dict[Any, None] = {ProblemResponse: None}
        for route in routes:
            for schema in (route.request_schema, *route.responses.values()):
                if schema is not None and not isinstance(schema, MediaBody):
                    structs[schema.struct if isinstance(schema, Schema) else schema] = None
        refs, self.components = msgspec.json.schema_components(structs, ref_template=_REF)
        self._refs = dict(zip(structs, refs, strict=True))
        requests = {route.request_schema.struct for route in routes if isinstance(route.request_schema, Schema)}
        for struct in _all_structs(structs):
            component = self.components[struct.__name__]
            _add_field_descriptions(struct, component)
            component |= getattr(struct, "BEYOND_TYPES", {})
        for struct in _all_structs(requests):
            for field in self.components[struct.__name__]["properties"].values():
                _move_default_to_description(field)
        for struct in set(_all_structs(structs)) - set(_all_structs(requests)):
            # Allow additional properties in responses, because later versions may add fields.
            self.components[struct.__name__].pop("additionalProperties", None)

    def request(self, request_schema: Schema[Any] | MediaBody) -> dict[str, Any]:
        if isinstance(request_schema, MediaBody):
            return {
                "description": request_schema.description,
                "content": {media: {"schema": _MEDIA_SCHEMAS.get(media, {})} for media in request_schema.types},
            }
        ref = self._refs[request_schema.struct]
        component = self.components[request_schema.struct.__name__]
        needed = bool(component.get("required")) or "minProperties" in component
        return {"required": needed, "content": {media: {"schema": ref} for media in (JSON, MSGPACK)}}

    def response(self, body_type: Any, *, head: bool) -> dict[str, Any]:
        if body_type is None:
            return {"description": "No body."}
        if isinstance(body_type, MediaBody):
            result: dict[str, Any] = {"description": body_type.description}
            if not head:
                result["content"] = {media: {} for media in body_type.types}
            if body_type.headers:
                result["headers"] = {
                    name: {"description": about, "schema": {"type": "string"}}
                    for name, about in body_type.headers.items()
                }
            return result
        ref = self._refs[body_type]
        about = " ".join((inspect.getdoc(body_type) or "").split())
        return {"description": about, "content": {media: {"schema": ref} for media in (JSON, MSGPACK)}}


def _all_structs(types: Iterable[Any]) -> list[Any]:
    """Return the struct types among `types` and, recursively, among the types of their fields."""
    structs: dict[Any, None] = {}

    def walk(info: Any) -> None:
        if isinstance(info, msgspec.inspect.StructType):
            if info.cls in structs:
                return
            structs[info.cls] = None
        for name in getattr(info, "__struct_fields__", ()):
            for inner in _as_tuple(getattr(info, name)):
                if isinstance(inner, msgspec.inspect.Field):
                    inner = inner.type
                if isinstance(inner, msgspec.inspect.Type):
                    walk(inner)

    for info in msgspec.inspect.multi_type_info(list(types)):
        walk(info)
    return list(structs)


def _as_tuple(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)


def _add_field_descriptions(struct: type, component: dict[str, Any]) -> None:
    """Copy the `#:` comments of the struct's fields into its schema, as descriptions."""
    for name, text in field_descriptions(struct).items():
        if name in component["properties"]:
            component["properties"][name] = {**component["properties"][name], "description": text}


def _move_default_to_description(field: dict[str, Any]) -> None:
    """Generated clients would require a request field that has a `default`, or would always send it."""
    default = field.pop("default", None)
    description = field.get("description", "")
    if default and "default" not in description:
        field["description"] = f"{description} The default is {msgspec.json.encode(default).decode()}.".lstrip()


def field_descriptions(struct: type) -> dict[str, str]:
    """Return the `#:` comments of the struct's fields, including inherited fields."""
    descriptions: dict[str, str] = {}
    for base in reversed(struct.__mro__):
        descriptions |= _comments(base.__module__).get(base.__name__, {})
    return descriptions


@cache
def _comments(module: str) -> dict[str, dict[str, str]]:
    """Return class name -> field -> `#:` comment for a module.

    One search through the module's source is much faster than `inspect.getsource` for each class.
    """
    if not module.startswith("raftq."):
        return {}
    comments: dict[str, dict[str, str]] = {}
    for name, body in _CLASS.findall(inspect.getsource(sys.modules[module])):
        comments[name] = {
            field: " ".join(line.strip().removeprefix("#:").strip() for line in comment.splitlines())
            for comment, field in _FIELD.findall(body)
        }
    return comments


def _with_limits(value: Any, limits: Limits) -> Any:
    """Return `value` with each string `limits.NAME` replaced by the value of that limit, recursively."""
    if isinstance(value, dict):
        return {key: _with_limits(inner, limits) for key, inner in value.items()}
    if isinstance(value, list):
        return [_with_limits(inner, limits) for inner in value]
    if isinstance(value, str) and value.startswith("limits."):
        return getattr(limits, value.removeprefix("limits."))
    return value
