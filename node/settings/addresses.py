"""Parses and validates `host:port` addresses and member lists, and recognizes addresses that peers cannot dial."""

import ipaddress
import re
from collections.abc import Mapping
from typing import Any

#: Matches a host name, an IPv4 address or a bracketed IPv6 address, followed by a port.
PATTERN = r"^(\[[0-9A-Fa-f:.]+\]|[^\s:\[\]/,=]+):[0-9]{1,5}$"


def split(address: str) -> tuple[str, int]:
    """Split an address that matches PATTERN into (host, port). An IPv6 host loses its brackets."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def is_ip(host: str) -> bool:
    """Return True for an IPv4 address, and for an IPv6 address without brackets."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_wildcard(address: str) -> bool:
    """Return True for 0.0.0.0 and [::]. A node can listen on these addresses, but no other node can dial them."""
    host = address.rpartition(":")[0].strip("[]") or address
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(address: str) -> bool:
    """Return True if only this machine can reach the address. Does no DNS lookup."""
    host = split(address)[0]
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def validate(text: Any) -> str:
    """Return `text`, stripped, if it is a valid host:port. Otherwise raise ValueError with the reason."""
    address = text.strip() if isinstance(text, str) else ""
    if re.match(PATTERN, address) and split(address)[1] <= 65535 and _is_valid_host(split(address)[0]):
        return address
    raise ValueError(_explain_invalid(address))


def _is_valid_host(host: str) -> bool:
    """Return False for malformed host names, such as a..b."""
    try:
        return bool(host.encode("idna"))
    except UnicodeError:
        return False


def _explain_invalid(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if "://" in text:
        return "expected host:port, without a scheme such as http://"
    if text.count(":") > 1 and "[" not in text:
        return "expected an IPv6 address in brackets, then a port, as [::1]:8701"
    if colon and port.isdecimal() and int(port) > 65535:
        return "expected host:port, and a port is at most 65535"
    if colon and port.isdecimal() and not host:
        return f"expected host:port: add the host, as 127.0.0.1{text}"
    if not colon and text and not text.isdecimal():
        return f"expected host:port: add the port, as {text}:8701"
    return "expected host:port, as 127.0.0.1:8701"


def parse_members(value: Any) -> dict[str, str]:
    """Parse `n1=host:port,n2=host:port`, or a TOML table, into addresses by node name. Raises ValueError."""
    parsed: dict[str, str] = {}
    for name, address in value.items() if isinstance(value, dict) else _split_pairs(value):
        if name in parsed:
            raise ValueError(f"expected each node once, but {name} is given twice")
        try:
            parsed[name] = validate(address)
        except ValueError as error:
            raise ValueError(f"{error} (of {name})") from error
    return parsed


def _split_pairs(text: Any) -> list[tuple[str, str]]:
    """Split a member list into (name, address) pairs.

    Commas, whitespace and semicolons all separate items, since names and addresses cannot contain them.
    """
    items = re.split(r"[,;\s]+", re.sub(r"\s*=\s*", "=", text)) if isinstance(text, str) else None
    pairs = [item.partition("=") for item in items or () if item]
    if items is None or not all(equals for _, equals, _ in pairs):
        raise ValueError("expected n1=host:port,n2=host:port")
    return [(name, address) for name, _, address in pairs]


def find_duplicate_member(members: Mapping[str, str]) -> str | None:
    """Return an error message if two members share an address or have names that differ only in case.

    Otherwise return None.
    """
    names: dict[str, str] = {}
    names_by_address: dict[str, str] = {}
    for name, address in members.items():
        if (other := names.setdefault(name.lower(), name)) != name:
            return f"members has {other} and {name}, which differ only in case: give each node another name"
        if (other := names_by_address.setdefault(address.lower(), name)) != name:
            return f"members has {other} and {name} at {address}: give each node another address"
    return None
