"""The names that generated clients take from the OpenAPI document."""

import msgspec

from raftq.api.interfaces import Limits
from raftq.api.openapi import generator
from raftq.api.route_table import ROUTES

TEXT = msgspec.json.encode(generator.document(ROUTES, Limits())).decode()
DOCUMENT = msgspec.json.decode(TEXT)
SCHEMAS = DOCUMENT["components"]["schemas"]


def lines() -> set[str]:
    names = {f"schema {name}" for name in SCHEMAS}
    names |= {f"schema {name} has {field}" for name, schema in SCHEMAS.items() for field in schema["properties"]}
    for path, operations in DOCUMENT["paths"].items():
        names |= {f"{method.upper()} {path} is {operation['operationId']}" for method, operation in operations.items()}
    return names
