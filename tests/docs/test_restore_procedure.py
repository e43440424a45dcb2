"""The restore of backups.md works as it is printed, with real nodes, tokens and a short retention."""

import pytest

from raftq import Client, Grant, Patience, Unauthorized
from raftq.node.local.polling import wait_until
from tests.docs.blocks import ROOT, of
from tests.docs.machines import machines
from tests.drill.steps import Step

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


def test_a_revoked_token_never_writes_to_a_restored_cluster(tmp_path):
    with machines(tmp_path, 3) as site:
        admin = site.environment["RAFTQ_TOKEN"] = site.run("raftq tokens first first.json").strip()
        site.install("tokens = true", f"first_token_file = '{site.home}/first.json'")

        with Client(site.urls, token=admin) as client:
            shop, leaked = (
                client.create_token(name, [Grant(scope="produce", names="*")]) for name in ("shop", "leaked")
            )
            client.define_queue("mails", {"retention_seconds": 5})
            for queue in "orders", "mails":
                client.queue(queue).enqueue("before")
            site.run("raftq backup backup.raftq")
            assert f"--revoke {leaked.id}" in site.run(f"raftq tokens revoke {leaked.id}")
            wait_until(lambda: not client.stats("mails")["ready"], 60, "the end of the retention")

        site.run("\n".join(f"ssh {host} sudo systemctl stop raftq" for host in site.hosts))
        output = site.run(f"revoked={leaked.id}\n{Step.RESTORE.script}")
        assert (output.count(f"  {shop.id}  shop"), f"  {leaked.id}" in output) == (3, False)
        assert "raftq restore FILE --queue NAME --add" in output

        # The nodes are still starting, so these are among the first requests that they get.
        with (
            Client(site.urls, token=leaked.token, patience=Patience(timeout_seconds=120)) as client,
            pytest.raises(Unauthorized),
        ):
            client.queue("orders").enqueue("forged")
        with Client(site.urls, token=shop.token) as client:
            client.queue("orders").enqueue("after")

        with Client(site.urls, token=admin) as client:
            wait_until(lambda: not client.stats("mails")["ready"], 60, "the discard")
            [add] = [block.text for block in of(ROOT / "docs/operating/backups.md") if "--add" in block.text]
            site.run(add + add.replace("mails", "orders"))

            assert [message.body for message in client.peek("mails").messages] == ["before"]
            assert [message.body for message in client.peek("orders").messages] == ["before", "after"]
