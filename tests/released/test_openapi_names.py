"""Generated clients take the names of their methods and types from the OpenAPI document.

`openapi_names.txt` has the operation ids and schemas of the last release.
"""

import re
from pathlib import Path

from tests.released.openapi_names import SCHEMAS, TEXT, lines


def test_released_operations_and_schemas_keep_their_names() -> None:
    released = set(Path(__file__).with_name("openapi_names.txt").read_text().splitlines())
    assert released - lines() == set(), "a renamed class needs an entry in api/openapi/published_names.py"


def test_references_and_titles_use_the_published_names() -> None:
    assert set(re.findall(r"#/components/schemas/(\w+)", TEXT)) == set(SCHEMAS)
    assert [schema["title"] for schema in SCHEMAS.values()] == list(SCHEMAS)
