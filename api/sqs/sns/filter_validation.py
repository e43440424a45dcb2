"""Validates SNS filter policies, with the same error texts and operator names as SNS."""

from ipaddress import ip_address
from typing import Any, Final

from raftq.queues.features.topics import filters

_STRING_OPERATORS: Final = ("prefix", "suffix", "equals-ignore-case", "wildcard", "cidr")
#: Operators that may be nested in `anything-but`.
_NEGATABLE_OPERATORS: Final = ("prefix", "suffix", "equals-ignore-case", "wildcard")


def find_error(node: dict[str, Any]) -> str | None:
    """Return the first error in a policy or in one of its nested objects, or None if it is valid."""
    for name, inner in node.items():
        error: str | None
        if name == "$or" and filters.has_or_clause(node):
            error = next(filter(None, map(find_error, inner)), None)
        elif isinstance(inner, dict):
            error = find_error(inner)
        elif not isinstance(inner, list):
            error = f'"{name:.100}" must be an object or an array'
        else:
            error = next(filter(None, map(_condition_error, inner)), None) if inner else "Empty arrays are not allowed"
        if error is not None:
            return error
    return None


def _condition_error(node: Any) -> str | None:
    if not isinstance(node, dict):
        return "Match value must be String, number, true, false, or null" if isinstance(node, list) else None
    if len(node) != 1:
        return "Only one key allowed in match expression"
    [(kind, operand)] = node.items()
    if kind == "anything-but" and isinstance(operand, dict) and len(operand) == 1:
        [(kind, operand)] = operand.items()
        if kind not in _NEGATABLE_OPERATORS:
            return f"Unsupported anything-but pattern: {kind:.100}"
    if kind in _STRING_OPERATORS and not isinstance(operand, str):
        return f"{'prefix' if kind == 'cidr' else kind} match pattern must be a string"
    if kind == "cidr":
        return _cidr_error(operand)
    if kind == "exists" and not isinstance(operand, bool):
        return "exists match pattern must be either true or false."
    return (
        None
        if kind in (*_STRING_OPERATORS, "exists", "anything-but", "numeric")
        else f"Unrecognized match type {kind:.100}"
    )


def _cidr_error(text: str) -> str | None:
    address, slash, bits = text.partition("/")
    if not slash or "/" in bits:
        return "Malformed CIDR, one '/' required"
    if not bits.isdecimal():
        return "Malformed CIDR, mask bits must be an integer"
    try:
        ip_address(address)
    except ValueError:
        return f"Nonstandard IP address: {address:.100}"
    return None
