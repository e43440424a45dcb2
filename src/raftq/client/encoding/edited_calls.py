"""Keeps the types of a task's arguments when its body is edited. See `client/values/type_notes.py`."""

from typing import Any

import msgspec

from raftq.client.encoding.body_encoding import JsonText, encode_json
from raftq.client.values.writing import to_plain
from raftq.requests import TYPE_NOTES


def may_lack_notes(body: Any) -> bool:
    """Return whether the new body is a JSON object without notes of its own."""
    members = _members(body)
    return members is not None and TYPE_NOTES not in members


def with_notes_of(old_body: Any, body: Any) -> Any:
    """Return the new body with the notes of the old one, if it needs them. Raises ValueError if they do not match."""
    if not (isinstance(old_body, dict) and TYPE_NOTES in old_body):
        return body
    members = _members(body)
    if members is None or TYPE_NOTES in members:
        return body

    from raftq.client.values import type_notes  # few programs need it

    notes = old_body[TYPE_NOTES]
    try:
        type_notes.restore_arguments(to_plain(members), notes)
    except ValueError as error:
        raise ValueError(
            f'the new body does not match the "{TYPE_NOTES}" of the old one ({error}): correct its values, or give it '
            f'a "{TYPE_NOTES}" of its own, which may be {{}}'
        ) from None

    noted = {**members, TYPE_NOTES: notes}
    return JsonText(encode_json(noted)) if isinstance(body, JsonText) else noted


def _members(body: Any) -> dict[str, Any] | None:
    """The members of a `JsonText` keep their exact text."""
    if isinstance(body, JsonText) and body.text.startswith(b"{"):
        return msgspec.json.decode(body.text, type=dict[str, msgspec.Raw])
    return body if isinstance(body, dict) else None
