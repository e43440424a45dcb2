"""Finds the pages that earlier runs of a restore have enqueued, in the target's cached replies.

A page has the request id `{id}-identified-{random}`. Releases up to 0.18.0 could also send pages without identities,
as `{id}-{position}-{suffix}`. Their replies last for 7 days, and show that a second run would double messages.
"""

from typing import Final

from raftq.api.repairs.restore_schemas import RestorePartition, RestoreTarget
from raftq.api.routes.messages import copies
from raftq.queues.reads import END
from raftq.queues.views.view import View

#: Number of earlier requests that are examined for each partition.
_REQUESTS_MAX: Final = 16
#: Number of pages that are searched for one that has stored a copy. A restore with more is assumed to have stored one.
_SKIPPED_PAGES_MAX: Final = 1000


def describe(view: View, key: str, restore_id: str) -> tuple[RestoreTarget, set[int]]:
    """Return the response, and the numbers of the queues that earlier runs have filled."""
    if view.settings(key) is None:
        return RestoreTarget([], "", False, []), set()
    keys = [f"{key}.{index}" for index in range(view.partitions(key) or 0)] or [key]
    partitions = [_describe_partition(view, name) for name in keys]

    names = dict.fromkeys([*keys, key])
    filled = {number for name in names for number in _filled_by_first_pages(view, name, restore_id)}
    for name in names:
        filled = filled or _filled_with_identities(view, name, restore_id)
    return RestoreTarget(partitions, partitions[0].suffix, bool(filled), []), filled


def _describe_partition(view: View, key: str) -> RestorePartition:
    number, next_sequence = map(int, (view.peek(key, "any", 1, END)[1] or "").split("-"))
    return RestorePartition(number, next_sequence, str(number))


def _filled_by_first_pages(view: View, key: str, restore_id: str) -> set[int]:
    """Return the numbers of the queues that have got messages from the first few earlier requests."""
    numbers: set[int] = set()
    for request_id, reply in view.cached_enqueues(key, f"{restore_id}-", _REQUESTS_MAX):
        # A page without identities counts even if it has stored nothing, because a later page may have.
        always_counts = reply.queue_numbers is None and copies.WITH_IDENTITIES not in request_id
        numbers |= {reply.queue_number} if always_counts else _new_in(reply.messages())
    return numbers


def _filled_with_identities(view: View, key: str, restore_id: str) -> set[int]:
    """Return the numbers of the queues that one page has filled. Most pages may have skipped all their messages."""
    pages = view.cached_enqueues(key, restore_id + copies.WITH_IDENTITIES, _SKIPPED_PAGES_MAX)
    for count, (_, reply) in enumerate(pages, 1):
        if numbers := _new_in(reply.messages()):
            return numbers
        if count == _SKIPPED_PAGES_MAX:
            return {reply.queue_number}
    return set()


def _new_in(messages: list[tuple[int, int, int, bool]]) -> set[int]:
    return {number for number, _, _, is_duplicate in messages if not is_duplicate}


def has_enqueued(view: View, key: str, restore_id: str) -> bool:
    return describe(view, key, restore_id)[0].continues
