"""A message body of the kind that production sends: nested JSON with many short strings, numbers and nulls."""

from __future__ import annotations

from typing import Any

import msgspec


def order(json_bytes: int) -> dict[str, Any]:
    """Return a shop's order that has exactly this size as compact JSON."""
    body: dict[str, Any] = {"type": "order.created", "coupon": None, "items": [], "note": ""}
    left = json_bytes - len(msgspec.json.encode(body))
    while (left := left - len(msgspec.json.encode(item := _item(len(body["items"])))) - 1) >= 0:
        body["items"].append(item)
    body["note"] = "x" * (json_bytes - len(msgspec.json.encode(body)))
    return body


def _item(number: int) -> dict[str, Any]:
    scattered = (number + 1) * 0x9E3779B97F4B % 2**48
    return {
        "sku": f"{scattered:012x}",
        "name": "large blue cotton shirt",
        "quantity": scattered % 9 + 1,
        "price": {"amount": scattered % 99_999 / 100, "currency": "EUR"},
        "discount": None,
        "taxable": True,
        "tags": ["summer", "sale"],
        "updated_at": f"2026-03-{scattered % 18 + 10}T12:15:07Z",
    }
