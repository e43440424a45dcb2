"""Prepares the query parameter `text` for a search in stored messages."""

from raftq.api.http import problems

TEXT_CHARACTERS_MAX = 200


def search_forms(text: str) -> set[bytes]:
    """Return the text in the form that `TextSearch` takes. The set is empty for an empty text. Raises Problem 422."""
    if len(text) > TEXT_CHARACTERS_MAX:
        raise problems.invalid("query.text", f"give at most {TEXT_CHARACTERS_MAX} characters")
    return {text.encode("utf-8", "replace").lower()} if text else set()
