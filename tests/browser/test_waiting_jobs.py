"""The views that say why a job waits, and who runs it."""

import pytest

from raftq import NewMessage, NextMessage, __version__
from tests.browser.steps import see

pytestmark = pytest.mark.browser


def test_a_paused_group_is_named_and_its_message_can_be_cancelled(page, url, client):
    group = "customer-" + "0123456789" * 8
    client.define_queue("tenants", {"max_leased_per_group": 1, "result_seconds": 3600})
    with client.batch("held-import"):
        _, sent = client.enqueue("tenants", [NewMessage(body=1, group=group, batch="held-import")] * 2).messages
    client.lease("tenants", lease_seconds=3600)
    client.pause("tenants", group=group, seconds=3600)
    page.set_viewport_size({"width": 1360, "height": 900})
    page.goto(f"{url}/#/queues/tenants/groups")
    table = page.get_by_role("region", name="Groups")
    table.get_by_role("button", name="Resume").wait_for()
    assert table.evaluate("table => table.scrollWidth <= table.clientWidth")
    page.goto(f"{url}/#/batches/held-import")
    see(page, "held up: paused group")
    page.get_by_role("link", name=sent.id).click()
    page.get_by_role("heading", name=f"because its group {group} is paused until").wait_for()
    page.get_by_role("button", name="Cancel the message").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel the message").click()
    page.get_by_role("heading", name="It was cancelled").wait_for()
    client.delete_queue("tenants")


def test_a_worker_links_to_its_jobs_whose_history_follows_their_checkpoints(page, url, client):
    client.enqueue("running", [NewMessage(body=1, then=NextMessage(queue="running-next", body=2)), NewMessage(body=3)])
    [leased] = client.lease("running", max=1, lease_seconds=3600)
    assert page.request.post(f"{url}/v1/queues/running/lease", data={}, headers={"Raftq-Worker": "other"}).ok
    page.goto(f"{url}/#/workers?text=running")
    page.locator("tr", has_text=__version__).get_by_title("Show the running jobs").click()
    page.locator(".messages tbody tr", has_text=leased.id).wait_for()
    assert page.locator(".messages tbody tr").count() == 1
    page.goto(f"{url}/#/messages/{leased.id}")
    see(page, "if it succeeds: a job in running-next")
    client.extend("running", [leased.receipt], progress={"raftq_checkpoints": {"charge": 1}, "progress": None})
    see(page, "passed the checkpoints: charge")
    client.delete_queue("running")
