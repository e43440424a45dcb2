"""Generated clients take the names of their methods and types from the OpenAPI document.

`openapi_names.txt` has the operation ids and schemas of 0.12.0. It never changes.
"""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from raftq.api.interfaces import Limits
from raftq.api.openapi import generator
from raftq.api.route_table import ROUTES

TEXT = msgspec.json.encode(generator.document(ROUTES, Limits())).decode()
DOCUMENT = msgspec.json.decode(TEXT)
SCHEMAS = DOCUMENT["components"]["schemas"]


def test_released_operations_and_schemas_keep_their_names() -> None:
    names = {f"schema {name}" for name in SCHEMAS}
    names |= {f"schema {name} has {field}" for name, schema in SCHEMAS.items() for field in schema["properties"]}
    for path, operations in DOCUMENT["paths"].items():
        names |= {f"{method.upper()} {path} is {operation['operationId']}" for method, operation in operations.items()}
    released = set(Path(__file__).with_name("openapi_names.txt").read_text().splitlines())
    assert released - names == set(), "a renamed class needs an entry in api/openapi/published_names.py"


def test_references_and_titles_use_the_published_names() -> None:
    assert set(re.findall(r"#/components/schemas/(\w+)", TEXT)) == set(SCHEMAS)
    assert [schema["title"] for schema in SCHEMAS.values()] == list(SCHEMAS)
