"""The pages do not present what a token cannot see as absent."""

from pathlib import Path
from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.models import Grant
from raftq.client.sync import Client
from raftq.node.local.local_credentials import ca_file_path
from tests.browser.conftest import start
from tests.browser.steps import choose, open_queue, press, see

pytestmark = pytest.mark.browser

UNKNOWN = "\N{EN DASH}"


def test_dead_letters_that_the_token_cannot_see_are_unknown(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path, secure=True)
    try:
        url = cluster.url(cluster.wait_ready())
        assert cluster.secure is not None
        with Client(url, token=cluster.secure.first_token, ca_file=ca_file_path(cluster.folder)) as client:
            client.define_queue("orders", {"dead_letter_queue": "orders.dead", "result_seconds": 600})
            client.enqueue("orders", [NewMessage(body=1, attributes={"raftq_id": "order-7"})])
            client.reject("orders", [client.lease("orders")[0].receipt])
            grants = [Grant(scope=scope, names="orders") for scope in ("read", "admin")]
            token = client.create_token("orders", [*grants, Grant(scope="read", names="mails")]).token

        page.goto(f"{url}/#/queues")
        page.get_by_label("Token").fill(token)
        press(page, "Sign in")
        assert page.get_by_title("The token lacks read on orders.dead").inner_text() == UNKNOWN

        page.goto(f"{url}/#/jobs")
        page.get_by_role("navigation", name="States").get_by_role("link", name="Dead").get_by_text(UNKNOWN).wait_for()

        page.goto(f"{url}/#/search?text=order-7")
        page.locator(".external-id").get_by_text("a queue that the token may not read").wait_for()

        open_queue(page, url, "orders.dead")
        see(page, "The token lacks read on orders.dead.")
        open_queue(page, url, "mails")
        see(page, "There is no such queue now.")

        open_queue(page, url, "orders")
        choose(page, "Purge")
        see(page, "Any dead letters remain in orders.dead, which the token may not read.")
    finally:
        cluster.close(seconds=5)
