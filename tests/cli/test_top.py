"""`raftq top`: its lines for terminals of any size, its keys, and the command in a terminal."""

import itertools
import re
import signal

import pytest

from raftq.cli.monitoring.stats import QueueCounts
from raftq.cli.monitoring.terminal_screen import WARNING
from raftq.cli.monitoring.top import Sample, Top
from raftq.client.models import Cluster, ClusterNode
from tests.cli.conftest import Raftq
from tests.cli.pseudo_terminal import Terminal

N1 = ClusterNode(id="n1", api_url="http://h:1", role="leader", reachable=True, match_index=1200)
N2 = ClusterNode(id="n2", api_url="http://h:2", role="follower", reachable=True, match_index=1190)
N3 = ClusterNode(id="n3", api_url="http://h:3", role="follower", reachable=False, match_index=0)


@pytest.fixture
def top() -> Top:
    queues = [QueueCounts(f"queue-{at:02}", at, 40 - at, 0, at / 3, 0.0, None, False) for at in range(40)]
    return Top(Sample(Cluster(cluster_id="c", leader="n1", term=7, nodes=[N1, N2, N3]), queues))


def names(top: Top, size: tuple[int, int] = (80, 24)) -> list[str]:
    return [line.text.split()[0] for line in top.lines(*size) if line.text.startswith("queue-")]


@pytest.mark.sweep
@pytest.mark.parametrize("size", list(itertools.product((20, 40, 80, 160), (3, 10, 24, 100))))
def test_it_fits_any_terminal(top: Top, size: tuple[int, int]) -> None:
    lines = top.lines(*size)
    assert (len(lines), max(len(line.text) for line in lines) <= size[0]) == (size[1], True)


def test_nodes_are_shown_with_their_lag(top: Top) -> None:
    lines = top.lines(80, 24)
    assert [line.text.split()[:3] for line in lines[2:4]] == [["n1", "leader", "0"], ["n2", "follower", "10"]]
    assert (lines[4].text.split()[:4], lines[4].style) == (["n3", "not", "reachable", "-"], WARNING)
    assert lines[6].text == "40 queues: 780 ready, 820 leased; 260 in/s, 0 out/s"


def test_keys_sort_filter_and_move(top: Top) -> None:
    assert names(top)[:2] == ["queue-39", "queue-38"]
    top.press("r")
    assert names(top)[:2] == ["queue-00", "queue-01"]
    top.press("s")
    assert names(top)[0] == "queue-00"  # of which most are leased
    for key in ("page down", "down", "down", "up"):
        top.press(key)
    assert names(top)[0] == "queue-11"
    for key in "/3q":
        top.press(key)
    top.press("backspace")
    assert names(top) == ["queue-03", "queue-13", "queue-23", *(f"queue-{at}" for at in range(30, 40))]
    top.press("enter")
    assert not top.quit.is_set()
    top.press("escape")
    assert len(names(top, (80, 100))) == 40
    top.press("q")
    assert top.quit.is_set()


@pytest.mark.slow
async def test_at_a_terminal(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a", "b")
    async with Terminal(raftq, "top", "--every", "0.1") as terminal:
        await terminal.shows("1 queues: 2 ready")
        await terminal.shows("q quit")
        await raftq("enqueue", "other", "c")
        await terminal.shows("2 queues: 3 ready")
        terminal.press("/oth")
        await terminal.shows("1 queues: 1 ready")
        terminal.resize(100, 10)
        await terminal.shows(" " * 46)  # the column of names is wider
        terminal.press("\rq")
        await terminal.shows("\x1b[?1049l")  # restores the previous screen
        assert await terminal.process.wait() == 0


@pytest.mark.sweep
async def test_the_terminal_is_restored_after_sigterm(raftq: Raftq) -> None:
    async with Terminal(raftq, "top") as terminal:
        await terminal.shows("q quit")
        terminal.process.terminate()
        await terminal.shows("\x1b[?1049l")
        assert await terminal.process.wait() == 128 + signal.SIGTERM


async def test_without_a_terminal_it_is_printed_once(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    ended = await raftq("top")
    assert [line.split()[:2] for line in ended.out.splitlines()[1:]] == [
        ["node", "role"],
        ["n1", "leader"],
        [],
        ["queue", "ready"],
        ["jobs", "1"],
    ]
    told = (await raftq("top", "--json")).json
    assert (told["cluster"]["leader"], told["queues"][0]["name"]) == ("n1", "jobs")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["queues list", "why"])
async def test_colors_are_for_terminals_and_can_be_turned_off_and_on(raftq: Raftq, command: str) -> None:
    await raftq("enqueue", "jobs", "a")
    await raftq("queues", "pause", "jobs")
    assert "\x1b" not in (await raftq(*command.split())).out
    async with Terminal(raftq, *command.split()) as terminal:
        assert "\x1b[1m" in await terminal.shows("jobs")
    for name, value in (("NO_COLOR", "1"), ("TERM", "dumb")):
        raftq.environment[name] = value
        async with Terminal(raftq, *command.split()) as terminal:
            assert "\x1b" not in await terminal.shows("jobs")
        del raftq.environment[name]
    raftq.environment["FORCE_COLOR"] = "1"
    assert "\x1b[1m" in (await raftq(*command.split())).out


@pytest.mark.slow
async def test_a_dumb_terminal_gets_plain_lines_once(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    raftq.environment["TERM"] = "dumb"
    async with Terminal(raftq, "top") as terminal:
        assert "\x1b" not in await terminal.shows("jobs")
        assert await terminal.process.wait() == 0


def test_the_screen_has_no_colors_after_no_color(top: Top, monkeypatch: pytest.MonkeyPatch) -> None:
    unreachable = top.lines(80, 24)[4]
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert "\x1b[31m" in unreachable.styled()
    monkeypatch.setenv("NO_COLOR", "1")
    assert unreachable.styled() == f"\x1b[1m{unreachable.text}\x1b[0m"


@pytest.mark.slow
async def test_a_purge_asks_at_a_terminal(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "a")
    for answer, said in (("n", "nothing was changed"), ("y", "deleted 1 message of jobs")):
        async with Terminal(raftq, "queues", "purge", "jobs") as terminal:
            await terminal.shows("of jobs? [y/N]")
            terminal.press(f"{answer}\n")
            await terminal.shows(said)


@pytest.mark.slow
async def test_a_progress_bar_fits_its_line(raftq: Raftq) -> None:
    """However long the names are."""
    queue = "q" * 40
    await raftq("enqueue", queue, "a", "b")
    await raftq("queues", "create", "jobs")
    async with Terminal(raftq, "queues", "redrive", queue, "--to", "jobs") as terminal:
        await terminal.shows("redriving ")
        raftq.node.replica.later(1)
        shown = await terminal.shows("done: 2 moved")
    assert max(len(line) for line in re.split(r"[\r\n]|\x1b\[\S*?[A-Za-z]", shown)) <= 80
