"""`raftq messages show` lists the later steps of a chain."""

from raftq import AsyncClient, NextMessage
from tests.cli.conftest import Raftq


async def test_show_lists_each_later_step_with_its_id_call_and_state(raftq: Raftq) -> None:
    async with AsyncClient(raftq.node.url) as client:
        await client.define_queue("jobs", {"result_seconds": 600, "dead_letter_queue": "dead"})
        thank = NextMessage(queue="jobs", body={"name": "\x1b[2J"}, attributes={"kind": "thank"})
        ship = NextMessage(queue="jobs", body={"order": 7}, attributes={"kind": "ship"}, then=thank)
        first = await client.queue("jobs").enqueue(7, then=ship)
        await client.ack("jobs", [(await client.lease("jobs"))[0].receipt])
        [shipping] = await client.lease("jobs")
        await client.reject("jobs", [shipping.receipt], reason="carrier\x1b[2J")

        shown = (await raftq("messages", "show", first.id)).out
        assert "Its chain has failed at ship: rejected: carrier" in shown
        assert f"\n  {shipping.id}  jobs  ship(order=7)  failed: rejected: carrier" in shown
        assert "\n    jobs  thank(name=" in shown
        assert "\x1b" not in shown

        await client.redrive_messages("dead", [letter.id async for letter in client.find("dead")])
        for result in "parcel", "thanked":
            await client.ack("jobs", [(await client.lease("jobs"))[0].receipt], results=[result])
        assert "thank(…)  done  result: thanked\n" in (await raftq("messages", "show", first.id)).out
