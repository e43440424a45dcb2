"""Validates, formats and parses names, message ids and receipts. No other module knows their format.

A message id is `{queue number}-{priority}-{sequence number}`, and a receipt is `{queue number}.{lease id}.{slot}`. Both
are opaque to clients. Each queue has a unique number, even if it reuses the name of a deleted queue. So an old id or
receipt never refers to a message of a new queue.

The check of a receipt (see `queues.receipt_checks`) precedes the queue number, which then has ten digits, as in
`48213770000000001.7.0`. The published `RECEIPT_PATTERN` allows no fourth part, and lease ids have no digits to spare.
"""

import re
from collections.abc import Iterable, Sequence
from contextvars import ContextVar
from difflib import get_close_matches
from functools import lru_cache
from string import ascii_letters, digits

from raftq.api.http import headers, problems
from raftq.queues import receipt_checks
from raftq.queues.commands import CheckedSlots, LeaseSlots, QueueKey, Slots
from raftq.queues.replies import Leased
from raftq.requests import ID_BYTES_MAX, NAME_CHARACTERS_MAX

NAMESPACE = "default"
_NAME_CHARACTERS = frozenset(ascii_letters + digits + "._-")

#: Regular expressions for the names in a token's grant, and for the namespace of a token. Both allow the wildcard `*`.
NAMES_PATTERN = (
    rf"^(?!\.\.?$)([A-Za-z0-9._-]{{1,{NAME_CHARACTERS_MAX}}}|[A-Za-z0-9._-]{{0,{NAME_CHARACTERS_MAX - 1}}}\*)$"
)
NAMESPACES_PATTERN = rf"^(?!\.\.?$)([A-Za-z0-9._-]{{1,{NAME_CHARACTERS_MAX}}}|\*)$"
#: Regular expression for a message id, used in the OpenAPI document.
MESSAGE_ID_PATTERN = r"^(0|[1-9][0-9]{0,17})-[0-9]-(0|[1-9][0-9]{0,17})$"
#: Exclusive upper bound of the numbers in message ids and receipts.
_U63 = 1 << 63
#: The first part of a receipt is its check times this factor, plus the queue number, which has 32 bits.
_CHECK_FACTOR = 10**10
_NUMBER = "(0|[1-9][0-9]{0,18})"
_MESSAGE_ID = re.compile(f"{_NUMBER}-([0-9])-{_NUMBER}").fullmatch
_LEASE = re.compile(rf"{_NUMBER}\.{_NUMBER}").fullmatch
_HEADER = headers.NAMESPACE.lower()
#: A header whose `difflib` similarity to `Raftq-Namespace` is at least this counts as a misspelling of it.
_TYPO_SIMILARITY = 0.85


#: Namespace of the request that the current task serves. Only this module builds queue keys, so every key gets this
#: namespace.
current_namespace: ContextVar[str] = ContextVar("namespace", default=NAMESPACE)


def set_namespace(namespace: str) -> None:
    """Set the namespace of the current request. Raises Problem 422 for an invalid name."""
    current_namespace.set(checked_name(headers.NAMESPACE, namespace))


def check_headers(header_names: Iterable[str]) -> None:
    """Raises Problem 422 for a misspelt Raftq-Namespace header: the request would silently use the wrong namespace."""
    for name in filter(_is_misspelt, header_names):
        raise problems.invalid(name, f"is not a header of raftq: did you mean {headers.NAMESPACE}?")


@lru_cache(128)  # the comparison is slow, and each request of the Python client has a `Raftq-Worker` header
def _is_misspelt(header_name: str) -> bool:
    name = header_name.lower()
    return (
        name.startswith("raftq") and name != _HEADER and bool(get_close_matches(name, [_HEADER], 1, _TYPO_SIMILARITY))
    )


def namespace() -> str:
    return current_namespace.get()


def queue_key(name: str, field: str = "queue") -> QueueKey:
    """Return the key `namespace/name` of a queue in the request's namespace. Raises Problem 422 for an invalid name.

    A name has 1 to 128 characters of A-Z a-z 0-9 . _ - but is not `.` or `..`, which clients resolve in a URL path.
    `field` is the request field that the Problem reports.
    """
    try:
        return _key(current_namespace.get(), name)
    except ValueError:
        raise problems.invalid(field, _explain_invalid_name(name)) from None


@lru_cache(8192)
def _key(namespace: str, name: str) -> QueueKey:
    """Return the queue key `namespace/name`. Raises ValueError for an invalid name."""
    if not is_name(name):
        raise ValueError
    return f"{namespace}/{name}"


@lru_cache(8192)
def checked_name(field: str, name: str) -> str:
    """Return `name`. Raises Problem 422 for an invalid name: see `queue_key`."""
    if not is_name(name):
        raise problems.invalid(field, _explain_invalid_name(name))
    return name


def _explain_invalid_name(text: str) -> str:
    rule = f"a name has 1 to {NAME_CHARACTERS_MAX} characters of A-Z a-z 0-9 . _ -"
    if not text:
        return f"{rule}, but this one is empty. Does the URL have an extra slash?"
    if len(text) > NAME_CHARACTERS_MAX:
        return f"{rule}, but this one has {len(text):,}"
    wrong = next((character for character in text if character not in _NAME_CHARACTERS), None)
    return f"{rule}, but not {text!r}" if wrong is None else f"{rule}, but {text!r} contains {wrong!r}"


def is_name(text: str) -> bool:
    return 0 < len(text) <= NAME_CHARACTERS_MAX and _NAME_CHARACTERS.issuperset(text) and text not in (".", "..")


def queue_name(key: QueueKey) -> str:
    return key.partition("/")[2]


def split_key(key: QueueKey) -> tuple[str, str]:
    """Split a key such as `default/jobs` into namespace and name."""
    namespace, _, name = key.partition("/")
    return namespace, name


def checked_id(field: str, value: str) -> str:
    """Validate and return a request id, dedup id, replace key or group key. Raises Problem 422 if it is invalid."""
    if not value or len(value) > ID_BYTES_MAX or len(value.encode()) > ID_BYTES_MAX:
        raise problems.invalid(field, f"give 1 to {ID_BYTES_MAX} bytes of text")
    return value


def message_id(queue_number: int, priority: int, number: int) -> str:
    return f"{queue_number}-{priority}-{number}"


def checked_message_id(field: str, text: str) -> tuple[int, int, int]:
    """Parse a message id into (queue number, priority, sequence number). Raises Problem 422 if it is malformed."""
    position = parse_message_id(text)
    if position is None:
        raise problems.invalid(field, f"{text[:60]!r} is not a message id: send the id as it was given, as 1-0-7")
    return position


def receipt_prefix(leased: Leased) -> str:
    """Return the start of the receipts of a new lease. Append a dot and a message's slot to get its receipt."""
    check = receipt_checks.check_of(leased.ranges)
    return f"{check * _CHECK_FACTOR + leased.queue_number}.{leased.lease_id}"


def unchecked_prefix(leased: Leased) -> str:
    """Like `receipt_prefix`, for receipts that carry no check."""
    return f"{leased.queue_number}.{leased.lease_id}"


def original_prefix(queue_number: int, lease: LeaseSlots) -> str:
    """Return the `receipt_prefix` of the receipts from which `parse_receipts` made `lease`."""
    check = lease.check if isinstance(lease, CheckedSlots) and isinstance(lease.check, int) else 0
    return f"{check * _CHECK_FACTOR + queue_number}.{lease.lease_id}"


def original_receipts(queue_number: int, lease: LeaseSlots) -> list[str]:
    """Return the receipts from which `parse_receipts` made `lease`."""
    prefix = original_prefix(queue_number, lease)
    return [f"{prefix}.{slot}" for slot in lease.slots]


def parse_message_id(text: str) -> tuple[int, int, int] | None:
    """Return (queue number, priority, sequence number), or None if `text` is not a message id."""
    match = _MESSAGE_ID(text)
    if match is None:
        return None
    queue_number, priority, number = map(int, match.groups())
    return None if max(queue_number, number) >= _U63 else (queue_number, priority, number)


#: The last field of a receipt, its slot, is the index of the message within its lease, which has at most 1,000
#: messages. This table maps each valid slot text to its number, so one lookup both validates and parses it.
_SLOTS = {str(slot): slot for slot in range(1000)}


def parse_receipts(receipts: Sequence[str], field: str = "receipts") -> dict[int, list[LeaseSlots]]:
    """Parse receipts, and group them by queue and lease, in the order of `receipts`.

    Return queue number -> one `Slots` for each lease: the lease id, and the indexes of the receipts' messages within
    that lease. A command needs distinct receipts. Raises Problem 422 for the first malformed item of `field`.
    """
    queues: dict[int, list[LeaseSlots]] = {}
    leases: dict[str, list[int]] = {}
    for receipt in receipts:
        lease, _, slot = receipt.rpartition(".")
        try:
            slots = leases.get(lease)
            if slots is None:
                slots = leases[lease] = _add_lease(queues, lease)
            slots.append(_SLOTS[slot])
        except (KeyError, ValueError) as error:
            raise problems.invalid(f"{field}[{receipts.index(receipt)}]", _explain_invalid_receipt(receipt)) from error
    return queues


def _explain_invalid_receipt(text: str) -> str:
    if parse_message_id(text) is not None:
        return f"{text} is a message id: send the receipt that the lease gave"
    if text.strip("\"' \r\n") != text:
        return f"{text[:60]!r} has quotes or blanks around the receipt: leave them out"
    return f"{text[:60]!r} is not a receipt: send the whole receipt as the lease gave it, as 1.7.0"


def _add_lease(queues: dict[int, list[LeaseSlots]], lease: str) -> list[int]:
    """Parse `{queue number}.{lease id}`, and add that lease to `queues`. Raises ValueError if the text is malformed.

    Return the lease's empty list of message indexes (slots), for the caller to fill.
    """
    match = _LEASE(lease)
    if match is None:
        raise ValueError(lease)
    queue_number = int(match[1])
    lease_id = int(match[2])
    if queue_number >= _U63 or lease_id >= _U63:
        raise ValueError(lease)
    slots: LeaseSlots
    if queue_number < _CHECK_FACTOR:
        slots = Slots(lease_id, [])
    else:
        check, queue_number = divmod(queue_number, _CHECK_FACTOR)
        slots = CheckedSlots(lease_id, [], check)
    queues.setdefault(queue_number, []).append(slots)
    return slots.slots
