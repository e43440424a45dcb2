"""A real node repairs itself while clients work."""

from collections.abc import Callable
from contextlib import suppress

import pytest

from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.storage import damaged_files, reseed_marker
from tests.cluster.membership_helpers import assert_equal, leader, load_on, voters
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow


def test_a_leader_that_finds_damage_copies_the_data_again_in_the_same_process(up: Callable[..., Up]) -> None:
    running = up()
    running.wait_for(READY)
    node = running.node(leader(running))
    folder, url = running.data / node.id, node.api_url
    assert http_probe.request("POST", f"{url}/q/invoices", '"pay 100 EUR"').status == 201
    data = folder / "data.mdb"
    wait_until(lambda: b"pay 100 EUR" in data.read_bytes(), 90, "a checkpoint")
    with data.open("r+b") as file:
        content, offset = file.read(), 0
        while (offset := content.find(b"pay 100 EUR", offset + 1)) > 0:
            file.seek(offset)
            file.write(b"pay 900 EUR")
    with load_on(running):
        with suppress(ConnectionError):  # the node may have found the damage already, and closed its port
            http_probe.request("POST", f"{url}/q/invoices/take?lease=1")
        wait_until(lambda: (marker := reseed_marker.read(folder)) and marker.step == "done", 90, "the re-seed")
    assert (voters(running), running.node(node.id).pid) == (["n1", "n2", "n3"], node.pid)
    assert_equal(running)
    assert "pay 100 EUR" in http_probe.request("POST", f"{url}/q/invoices/take?wait=60").text
    [kept] = damaged_files.kept(folder)
    assert b"pay 900 EUR" in (kept.path / "data.mdb").read_bytes()
    activity = run("activity", "--url", url)[1]
    assert "re-seed started" in activity
    assert "re-seeded" in activity
