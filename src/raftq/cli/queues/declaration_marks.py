"""Says for each setting of a queue whether the code of a worker declares it."""

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftq.cli.common.table_output import format_value
from raftq.client.errors import RaftqError

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


async def with_declarations(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the key `declarations` if there are any. A failed read must not hide that a change has succeeded."""
    with suppress(RaftqError):
        if declarations := await client._declarations(queue):
            return {**settings, "declarations": declarations}
    return settings


def format_mark(value: Any, declaration: Mapping[str, Any] | None) -> str:
    """Return the text that follows the value of a setting."""
    if declaration is None:
        return ""
    if declaration["state"] != "overridden":
        return f"  ({declaration['state'].replace('_', ' ')})"

    is_other_half_of_rate = declaration["value"] == value
    return "" if is_other_half_of_rate else f"  (overridden: the code declares {format_value(declaration['value'])})"
