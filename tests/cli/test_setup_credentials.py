"""A deployment leaves no credentials with which a node would fail later, or trust a retired CA."""

# ruff: noqa: F811 - fixtures

import shutil
from pathlib import Path

import pytest

from tests.cli.setup_deploy_helpers import new, sites  # noqa: F401 - fixtures

pytestmark = pytest.mark.sweep


def append_new_ca(sites):
    sites.setup("create new-ca n1=localhost")
    Path("orders/ca.crt").write_text(Path("orders/ca.crt").read_text() + Path("new-ca/ca.crt").read_text())


@pytest.mark.parametrize("wrong", ["orders/n2/n2.key", "orders/ca.crt"])
def test_a_wrong_key_is_reported_and_replaced_before_the_node_restarts(sites, wrong):
    key = sites["10.0.0.1"].etc / "n1.key"
    shutil.copyfile(wrong, key)
    sites.refuses("status orders", "n1 differs in private key")
    sites.setup("deploy orders")
    assert key.read_text() == Path("orders/n1/n1.key").read_text()


def test_an_old_copy_of_the_folder_does_not_bring_back_a_retired_ca(sites):
    append_new_ca(sites)
    sites.setup("deploy orders")
    shutil.copy("new-ca/ca.key", "orders")
    sites.setup("renew orders")
    sites.setup("deploy orders")
    shutil.copytree("orders", "copy")
    shutil.copy("new-ca/ca.crt", "orders")
    sites.setup("deploy orders")
    sites.refuses("deploy copy", "may have been retired")


def test_a_change_of_the_ca_warns_of_a_skipped_node(sites):
    sites.setup("renew orders")
    assert "the CA changes" not in sites.setup("deploy orders --skip n3")
    append_new_ca(sites)
    assert "the CA changes without n3" in sites.setup("deploy orders --skip n3")
    shutil.copy("new-ca/ca.key", "orders")
    sites.setup("renew orders")
    assert "the CA changes without n3" in sites.setup("deploy orders --skip n3")
