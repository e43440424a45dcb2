"""Checks every response in the API tests against the OpenAPI document."""

from typing import Any

import msgspec

from raftq.api.http import problems
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import MediaBody
from raftq.api.http.responses import MSGPACK
from raftq.api.openapi import generator
from raftq.api.request.routing import Route, Router
from raftq.api.route_table import ROUTES

_ROUTES = Router(ROUTES)


def check(method: str, target: str, status: int, content_type: str, body: bytes) -> None:
    """Fail if the route table, and therefore the document, does not allow this response."""
    try:
        route, _ = _ROUTES.find(method, target.partition("?")[0])
    except Problem:
        return
    where = f"{route.method} {route.pattern}"
    if content_type == problems.CONTENT_TYPE:
        kind = msgspec.json.decode(body)["type"].removeprefix(problems.TYPES) if body else None
        assert kind is None or kind in generator.problem_types(route), (
            f"{where} answered {kind}: add it to the route's `problems`"
        )
        return
    # test_generator.py reports routes that declare no `responses`.
    if route.responses:
        assert status in route.responses, f"{where} answered {status}: add it to the route's `gives`"
        if method != "HEAD":
            _check_success(where, route, route.responses[status], content_type, body)


def _check_success(where: str, route: Route, answered: Any, content_type: str, body: bytes) -> None:
    if answered is None:
        assert not body, where
    elif isinstance(answered, MediaBody):
        assert content_type.partition(";")[0] in answered.types, f"{where} answered {content_type}"
    else:
        format_ = msgspec.msgpack if content_type == MSGPACK else msgspec.json
        try:
            format_.decode(body, type=answered)
        except msgspec.ValidationError as error:
            raise AssertionError(
                f"{where}: the answer is not the {answered.__name__} of answer_schemas: {error}"
            ) from None
