"""Message bodies of a given size as compact JSON. Large bodies are faster the more they shrink under LZ4."""

from base64 import b64encode
from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any, Final

import msgspec

_COLOURS: Final = ("blue", "red", "olive", "black", "white", "grey", "navy", "beige")
_ARTICLES: Final = ("cotton shirt", "wool socks", "rain jacket", "linen dress", "leather belt", "silk scarf")


def order(json_bytes: int) -> dict[str, Any]:
    """Return a shop's order: nested JSON with many short strings, numbers and nulls. It shrinks about seven times."""
    return _order(json_bytes, _item)


def varied_order(json_bytes: int) -> dict[str, Any]:
    """Return an order whose items have less in common. It shrinks about four times."""
    return _order(json_bytes, _varied_item)


@cache
def ciphertext(json_bytes: int) -> str:
    """Return a string that does not shrink, like an encrypted body."""
    return b64encode(Random(0).randbytes(json_bytes)).decode()[: json_bytes - len('""')]


def _order(json_bytes: int, make_item: Callable[[int], dict[str, Any]]) -> dict[str, Any]:
    body: dict[str, Any] = {"type": "order.created", "coupon": None, "items": [], "note": ""}
    left = json_bytes - len(msgspec.json.encode(body))
    while True:
        item = make_item(len(body["items"]))
        left -= len(msgspec.json.encode(item)) + len(",")
        if left < 0:
            break
        body["items"].append(item)
    body["note"] = "x" * (json_bytes - len(msgspec.json.encode(body)))
    return body


def _varied_item(number: int) -> dict[str, Any]:
    random = Random(number)
    return _item(number) | {
        "sku": random.randbytes(10).hex(),
        "name": f"{random.choice(_COLOURS)} {random.choice(_ARTICLES)}",
        "discount": random.choice([None, random.randrange(50)]),
        "updated_at": f"2026-03-{random.randrange(10, 28)}T12:{random.randrange(60):02}:{random.randrange(60):02}Z",
    }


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
