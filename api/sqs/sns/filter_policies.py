"""Converts between SNS filter policies and raftq's own subscription filters, which have the same operators under other
names.
"""

from math import prod
from typing import Any, Final

import msgspec

from raftq.api.sqs.errors import SqsError, invalid_parameter
from raftq.api.sqs.sns import filter_validation
from raftq.queues.features.topics import filters

BODY_SCOPE: Final = "MessageBody"
ATTRIBUTES_SCOPE: Final = "MessageAttributes"

_KEYS_MAX: Final = 5
_COMBINATIONS_MAX: Final = 150
#: Operator name in SNS -> its name in raftq, where they differ.
_NATIVE_NAMES: Final = {"anything-but": "anything_but", "equals-ignore-case": "equals_ignore_case"}
_SNS_NAMES: Final = {name: aws for aws, name in _NATIVE_NAMES.items()}


def to_filter(policy: str, scope: str, error_prefix: str = "") -> dict[str, Any]:
    """Convert an SNS filter policy to a raftq filter. Raises SqsError, whose text begins with `error_prefix`."""
    try:
        node = msgspec.json.decode(policy) if policy else {}
    except (msgspec.DecodeError, RecursionError) as error:
        raise invalid_parameter(f"{error_prefix}FilterPolicy: failed to parse JSON. {error}") from None
    if not isinstance(node, dict):
        raise invalid_parameter(f"{error_prefix}FilterPolicy: it is a JSON object")
    if (detail := filter_validation.find_error(node)) is not None:
        raise invalid_parameter(f"{error_prefix}FilterPolicy: {detail}")
    if scope != BODY_SCOPE:
        if _is_nested(node):
            raise invalid_parameter(f"Filter policy scope {scope} does not support nested filter policy")
        return _rename_operators(node, _NATIVE_NAMES)
    if _count_keys(node) > _KEYS_MAX:
        raise invalid_parameter(f"{error_prefix}FilterPolicy: Filter policy can not have more than {_KEYS_MAX} keys")
    if _count_combinations(node, 1) > _COMBINATIONS_MAX:
        raise invalid_parameter(f"{error_prefix}FilterPolicy: Filter policy is too complex")
    return {"$body": _rename_operators(node, _NATIVE_NAMES)} if node else {}


def equals_filter(policy: str, scope: str, text: bytes) -> bool:
    """Return whether the policy converts to exactly the stored filter `text`."""
    try:
        return msgspec.json.encode(to_filter(policy, scope)) == text
    except SqsError:
        return False


def to_policy(text: bytes) -> tuple[str, str]:
    """Convert a stored raftq filter to an SNS filter policy. Return the policy and its FilterPolicyScope."""
    node = msgspec.json.decode(text)
    scope = BODY_SCOPE if isinstance(node.get("$body"), dict) else ATTRIBUTES_SCOPE
    return msgspec.json.encode(
        _rename_operators(node["$body"] if scope == BODY_SCOPE else node, _SNS_NAMES)
    ).decode(), scope


def _rename_operators(node: dict[str, Any], new_names: dict[str, str]) -> dict[str, Any]:
    """Return the policy with its operators renamed.

    Message keys that happen to have an operator's name stay unchanged.
    """
    result: dict[str, Any] = {}
    for key, inner in node.items():
        if key == "$or" and filters.has_or_clause(node):
            result[key] = [_rename_operators(item, new_names) for item in inner]
        elif isinstance(inner, dict):
            result[key] = _rename_operators(inner, new_names)
        elif isinstance(inner, list):
            result[key] = [_rename_condition(item, new_names) for item in inner]
        else:
            result[key] = inner
    return result


def _rename_condition(node: Any, new_names: dict[str, str]) -> Any:
    if not isinstance(node, dict):
        return node
    result = {new_names.get(kind, kind): operand for kind, operand in node.items()}
    negated = result.get("anything_but")
    if isinstance(negated, dict):
        result["anything_but"] = {new_names.get(kind, kind): operand for kind, operand in negated.items()}
    elif negated is not None and not isinstance(negated, list):
        result["anything_but"] = [negated]
    return result


def _alternatives(node: dict[str, Any]) -> list[dict[str, Any]]:
    return node["$or"] if filters.has_or_clause(node) else []


def _fields(node: dict[str, Any]) -> dict[str, Any]:
    return {key: inner for key, inner in node.items() if key != "$or" or not _alternatives(node)}


def _is_nested(node: dict[str, Any]) -> bool:
    return any(isinstance(inner, dict) for inner in _fields(node).values()) or any(map(_is_nested, _alternatives(node)))


def _count_keys(node: dict[str, Any]) -> int:
    return len(_fields(node)) + sum(map(_count_keys, _alternatives(node)))


def _count_combinations(node: dict[str, Any], level: int) -> int:
    """Return the number of value combinations, as SNS counts it for its complexity limit.

    Values are weighted by their nesting level.
    """
    result = [
        _count_combinations(inner, level + 1) if isinstance(inner, dict) else level * len(inner)
        for inner in _fields(node).values()
        if isinstance(inner, dict | list)
    ]
    alternatives = _alternatives(node)
    return prod(result) * (sum([_count_combinations(item, level) for item in alternatives]) if alternatives else 1)
