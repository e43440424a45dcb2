"""A browser in front of a cluster of real processes: Debian's Chromium, driven by Playwright."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftq.client.sync import Client
from raftq.node.local.local_cluster import LocalCluster
from tests.browser.visit_helpers import GRANTS, GuardedSite, Visit, direct_visit, guard, guarded_visit
from tests.cluster.conftest import LASTING_LEADER
from tests.support.clusters import cluster_on_free_ports
from tests.support.missing import skip_or_fail

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    if CHROMIUM is None:
        skip_or_fail("there is no chromium: apt-get install chromium")
    playwright = pytest.importorskip("playwright.sync_api", reason="make test SUITE=browser installs playwright")
    with playwright.sync_playwright() as started:
        opened = started.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        yield opened
        opened.close()


def start(folder: Path, *, secure: bool = False) -> LocalCluster:
    cluster = cluster_on_free_ports(
        folder,
        secure=secure,
        flags=(*LASTING_LEADER, "--archive-seconds=3600"),
    )
    try:
        cluster.start_all()
        cluster.wait_ready(seconds=300)
    except BaseException:  # its nodes would take the CPU time of all later tests
        cluster.close(seconds=5)
        raise
    return cluster


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = start(tmp_path_factory.mktemp("browser"))
    yield cluster
    cluster.close(seconds=5)


@pytest.fixture
def url(shared_cluster: LocalCluster) -> str:
    """The URL of a node that does not lead, so that its requests are passed on."""
    leader = shared_cluster.leader()
    return next(shared_cluster.url(node.id) for node in shared_cluster.nodes if node.id != leader)


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url) as client:
        yield client


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    """A page that fails the test when a script of it fails."""
    context = browser.new_context(viewport={"width": 1280, "height": 900}, ignore_https_errors=True)
    page = context.new_page()
    page.set_default_timeout(60_000)
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on(
        "console", lambda message: errors.append(message.text) if "Content Security Policy" in message.text else None
    )
    yield page
    context.close()
    assert errors == []


@pytest.fixture(scope="module")
def guarded_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedSite]:
    cluster = start(tmp_path_factory.mktemp("guarded"), secure=True)
    try:
        yield from guard(cluster, tmp_path_factory.mktemp("nginx"))
    finally:
        cluster.close(seconds=5)


@pytest.fixture(params=["direct", "guarded"])
def visit(request: pytest.FixtureRequest, page: Any) -> Iterator[Visit]:
    """A page in a namespace of its own: at a node, and with a narrow token behind the manual's nginx."""
    if request.param == "guarded":
        yield from guarded_visit(page, request.getfixturevalue("guarded_site"), GRANTS)
    else:
        yield from direct_visit(page, request.getfixturevalue("url"))
