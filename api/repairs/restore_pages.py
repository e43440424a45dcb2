"""Finds the pages that earlier runs of a restore have enqueued, in the target's cached replies.

A restore without identities recognizes only its own pages, by the request id `{id}-{position}-{suffix}`. The suffix is
normally the number of the target, which a purge changes. Releases up to 0.9.0 chose other suffixes, so a second run
asks for it.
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
    earlier = {name: _earlier_suffixes(view, name, restore_id) for name in dict.fromkeys([*keys, key])}
    partitions = []
    for name in keys:
        number, next_sequence = map(int, (view.peek(name, "any", 1, END)[1] or "").split("-"))
        suffixes = [suffix for suffix, numbers in earlier[name].items() if number in numbers]
        partitions.append(RestorePartition(number, next_sequence, _latest(suffixes, str(number))))
    suffix = partitions[0].suffix
    if keys != [key]:  # these pages have messages of several partitions, so the purge of one must not change their ids
        live = {partition.number for partition in partitions}
        suffixes = [suffix for suffix, numbers in earlier[key].items() if numbers & live]
        suffix = _latest(suffixes or [*earlier[key]], str(partitions[0].number))
    filled = {number for found in earlier.values() for numbers in found.values() for number in numbers}
    for name in earlier:
        filled = filled or _filled_with_identities(view, name, restore_id)
    return RestoreTarget(partitions, suffix, bool(filled), []), filled


def _earlier_suffixes(view: View, key: str, restore_id: str) -> dict[str, set[int]]:
    """Return the suffixes of earlier requests, with the numbers of the queues that got their messages."""
    found: dict[str, set[int]] = {}
    for request_id, reply in view.cached_enqueues(key, f"{restore_id}-", _REQUESTS_MAX):
        numbers = found.setdefault(request_id.rpartition("-")[2], set())
        # A page without identities counts even if it has stored nothing, because the next run must use its suffix.
        always_counts = reply.queue_numbers is None and copies.WITH_IDENTITIES not in request_id
        numbers |= {reply.queue_number} if always_counts else _new_in(reply.messages())
    return found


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


def _latest(suffixes: list[str], default: str) -> str:
    return max(suffixes, key=lambda suffix: (len(suffix), suffix), default=default)


def has_enqueued(view: View, key: str, restore_id: str) -> bool:
    return describe(view, key, restore_id)[0].continues
