"""The questions of a person on call: each is answered at most two clicks away from the overview.

One cluster has all troubles. The last test kills two of its nodes.
"""

import re
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest

from raftq.node.local.polling import wait_until
from tests.browser.steps import see
from tests.browser.troubles import PastCluster, make_troubles, require_faketime, work

pytestmark = pytest.mark.browser

CLICKS_MAX = 2
AGO_SECONDS = 20 * 60


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PastCluster]:
    require_faketime()
    cluster = PastCluster(tmp_path_factory.mktemp("questions") / "cluster", AGO_SECONDS)
    try:
        with cluster.operator("carla") as client:
            work(cluster, client, "payments")
        make_troubles(cluster)
        cluster.go_to(0)
        yield cluster
    finally:
        cluster.close(seconds=5)


@pytest.fixture(scope="module")
def desk(browser: Any, cluster: PastCluster) -> Iterator[Any]:
    """A page of a node that does not lead. All tests use it, because it takes seconds to load."""
    context = browser.new_context(viewport={"width": 1280, "height": 900})
    context.add_init_script(f"sessionStorage.setItem('raftq-token', '{cluster.token}')")
    page = context.new_page()
    page.set_default_timeout(60_000)
    leader = cluster.wait_ready()
    page.goto(next(node.api_url for node in cluster.nodes if node.id != leader))
    yield page
    context.close()


class Person:
    """Starts at the overview, and may click twice."""

    def __init__(self, page: Any) -> None:
        self.page, self._clicks = page, 0
        page.evaluate("location.hash = '#/'")
        page.locator(".causes li").first.wait_for()

    def click(self, element: Any) -> None:
        self._clicks += 1
        assert self._clicks <= CLICKS_MAX
        element.click()

    def cause(self, place: str, title: str) -> Any:
        """Return the row of the overview with this trouble."""
        name = self.page.get_by_text(place, exact=True)
        return self.page.locator(".causes li").filter(has=name).filter(has_text=title)


@pytest.fixture
def person(desk: Any) -> Person:
    return Person(desk)


@pytest.mark.parametrize(
    ("queue", "title", "why"),
    [
        ("exports", "No consumer", r"No consumer has asked for messages of exports since \d\d:\d\d. 5 messages"),
        ("thumbnails", "A worker is silent", r"resizer-2 has leased 1 message of thumbnails since \d\d:\d\d"),
        ("reports", "Paused", r"reports has been paused since \d\d:\d\d. 12 messages wait."),
        ("webhooks", "A message keeps failing", r'has failed 10 times, last with "500 from partner"'),
        ("orders", "One message blocks its group", r"customer-4711: worker-3 has leased it since .* 7 messages wait."),
    ],
)
def test_why_does_nobody_work_on_this_queue(person: Person, queue: str, title: str, why: str) -> None:
    person.cause(queue, title).get_by_text(re.compile(why)).wait_for()


def test_when_is_the_next_of_these_delayed_messages_due(person: Person) -> None:
    person.click(person.page.get_by_role("link", name="Queues", exact=True))
    person.click(person.page.get_by_role("link", name="reminders", exact=True))
    see(person.page, re.compile("All 3 messages are delayed. The next is due in 23 h"))


def test_which_worker_has_this_message_since_when(person: Person) -> None:
    person.click(person.page.get_by_role("link", name="thumbnails", exact=True).first)
    person.click(person.page.get_by_role("button", name="leased 1"))
    row = person.page.get_by_role("row").filter(has_text='{"picture":1}')
    holder = row.get_by_text(re.compile(r"^resizer-2, \d\d min$"))
    holder.wait_for()
    assert holder.evaluate("cell => cell.scrollWidth <= cell.clientWidth"), "the time is cut off"


def test_all_messages_of_a_customer(person: Person) -> None:
    person.click(person.page.get_by_label("Find", exact=True))
    person.page.keyboard.type("4711")
    person.click(person.page.get_by_role("link", name="All with “4711”"))
    see(person.page, re.compile(r"^9 messages in 2 queues\. Searched all queues at"))


def test_redrive_the_dead_letters_of_one_reason(person: Person, cluster: PastCluster) -> None:
    person.click(person.cause("mail.dead", "Dead letters").get_by_role("link", name="Show reasons"))
    row = person.page.get_by_role("row").filter(has_text="no such mailbox")
    person.click(row.get_by_role("button", name="Redrive 3"))
    see(person.page, "3 messages were redriven.")
    [left] = cluster.ask("GET", "queues/mail.dead/reasons")["reasons"]
    assert (left["reason"], left["count"]) == ("the template has no subject", 2)


def test_did_the_throughput_fall_and_when_exactly(person: Person, cluster: PastCluster) -> None:
    chart = person.page.get_by_role("slider", name="Messages a second")

    def values() -> tuple[str, str]:
        """Return the time and the messages done a second at the chosen moment."""
        at, _, done = re.findall(r"[^, ]+", str(chart.get_attribute("aria-valuetext")))[:5:2]
        return at, done

    def first_pause() -> str:
        """Return when no message was done for the first time."""
        chart.focus()
        person.page.keyboard.press("Home")
        while values()[1] != "0":
            person.page.keyboard.press("ArrowRight")
        return values()[0]

    fell = [time.strftime("%H:%M:%S", time.localtime(cluster.worked_until + ahead)) for ahead in range(-10, 21)]
    # The page draws only its own last seconds until it has the history.
    wait_until(lambda: first_pause() in fell, 60, "the end of the work in the chart")


def test_which_node_is_slow_full_or_behind(person: Person, cluster: PastCluster) -> None:
    nodes = person.page.get_by_role("list", name="Nodes")
    for node in cluster.nodes:
        card = nodes.get_by_role("listitem").filter(has_text=node.id)
        card.get_by_text(re.compile(r"\d entr(y|ies) behind|leader")).wait_for()
        card.get_by_text(re.compile(r"\d of \d.* free")).wait_for()
    slow = next(node for node in cluster.nodes if node.id != cluster.leader() and node.api_url not in person.page.url)
    card = nodes.get_by_role("listitem").filter(has_text=slow.id)

    def is_slow() -> bool:
        """Let the node stop now and then, as on a machine with too much work."""
        cluster.signal(slow.id, signal.SIGSTOP)
        person.page.wait_for_timeout(700)
        cluster.signal(slow.id, signal.SIGCONT)
        return bool(card.locator(".slow").count())

    wait_until(is_slow, 60, "a slow node")


def test_who_deleted_the_queue(person: Person) -> None:
    person.click(person.page.get_by_role("link", name="Activity", exact=True))
    row = person.page.get_by_role("row").filter(has_text="legacy").filter(has_text="deleted")
    row.get_by_title("boris").wait_for()


def test_do_schedules_fire(person: Person) -> None:
    person.cause("audit", "A schedule fails").locator(".why").get_by_text("its queue is full").wait_for()
    person.click(person.page.get_by_role("link", name="Schedules", exact=True))
    cells = person.page.get_by_role("row").filter(has_text="cleanup").get_by_role("cell")
    cells.first.wait_for()
    _, _, times, _, _, last, ticks, _ = cells.all_inner_texts()
    assert times == "every 10 min"
    assert re.fullmatch(r"\d.* ago", last)
    assert re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", cells.nth(5).locator("time").get_attribute("title"))
    assert int(ticks) >= 1


def test_what_still_works_when_a_node_dies_and_then_the_leader(person: Person, cluster: PastCluster) -> None:
    page, leader = person.page, cluster.wait_ready()
    [follower] = [node.id for node in cluster.nodes if node.id != leader and not page.url.startswith(node.api_url)]
    cluster.kill(follower)
    see(page, "2 of 3 nodes run: the cluster works, but one more failure would stop the cluster.")
    person.cause("exports", "No consumer").get_by_text("Unknown until all nodes respond.").wait_for()
    cluster.kill(leader)
    page.get_by_role("heading", name="The cluster has no leader").wait_for()
    see(page, "1 of 3 nodes runs. Nothing is enqueued, leased or acked until 2 run.")
    person.click(page.get_by_role("link", name="reports", exact=True))
    see(page, '{"month":1}')
