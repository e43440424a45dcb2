"""`groups` lists each group of a busy queue once, and the stuck ones first."""

import pytest

from raftq import NewMessage

#: More than one page.
NAMES = [f"{number:03}" for number in range(520)]


@pytest.fixture
async def client(client):
    await client.queue("jobs").define(max_leased_per_group=1)
    for _ in range(2):
        await client.enqueue("jobs", [NewMessage(body=1, group=name) for name in NAMES])
    return client


async def test_paused_and_blocked_groups_come_first_even_from_a_later_page(client):
    await client.lease("jobs", groups=["510"])
    await client.pause("jobs", group="515")

    listed = [each.group for each in await client.groups("jobs")]

    assert listed == ["515", "510", *(name for name in NAMES if name not in ("510", "515"))]


@pytest.mark.sweep
async def test_a_group_that_is_leased_or_freed_during_the_listing_is_listed_once(client, monkeypatch):
    leased = await client.lease("jobs", groups=["505"])
    get = client._get

    async def change_after_first_page(*arguments, **query):
        page = await get(*arguments, **query)
        if query["cursor"] is None:
            await client.ack("jobs", [leased[0].receipt])
            await client.lease("jobs", groups=["510"])
        return page

    monkeypatch.setattr(client, "_get", change_after_first_page)

    assert sorted(each.group for each in await client.groups("jobs")) == NAMES
