"""The work of a step or a read grows at most in proportion to its size, and not with what lies before it.

Work is counted in function calls, which do not depend on the speed of the machine.
"""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from raftq.queues import records
from raftq.queues.commands import (
    Enqueue,
    Expire,
)
from tests.queues.conftest import QUEUE
from tests.queues.scaling_helpers import KINDS, STEPS, Scene, expiring

pytestmark = pytest.mark.sweep


def calls(action: Callable[[], Any]) -> int:
    count = 0

    def called(_frame: Any, event: str, _argument: Any) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(called)
    try:
        action()
    finally:
        sys.setprofile(before)
    return count


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("step", STEPS)
def test_the_work_of_a_step_is_linear_in_its_messages(kind: str, step: str) -> None:
    def work(size: int) -> int:
        scene = Scene(kind, size).start()
        command = STEPS[step](scene)
        return calls(lambda: scene.do(command))

    assert work(160) <= 2.4 * work(80)


def test_a_step_expires_fewer_messages_if_each_has_its_own_end() -> None:
    scene = Scene("plain", 100).start()
    expiring(scene)
    assert scene.do(Expire(100)).dead == 20


@pytest.mark.parametrize("step", ["ack", "acks in a transaction"])
def test_a_lease_with_many_ranges_is_not_decoded_for_each(step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    scene, decode, decoded = Scene("fair", 100).start(), records.decode_lease, list[bytes]()
    scene.do(Enqueue(QUEUE, [scene.part(), scene.part()]))
    command = STEPS[step](scene)

    def counting(value: bytes) -> records.LeaseRecord:
        decoded.append(value)
        return decode(value)

    monkeypatch.setattr(records, "decode_lease", counting)
    scene.do(command)
    assert len(decoded) <= 2


@pytest.mark.parametrize("kind", ["plain", "fair", "grouped and fair", "one group"])
@pytest.mark.parametrize("read", ["queue", "first page", "last page", "last page in any state", "last message"])
def test_the_work_of_a_read_hardly_grows_with_the_other_messages(kind: str, read: str) -> None:
    def work(size: int) -> int:
        scene = Scene(kind, size).start()
        scene.fill()
        queue, priority, number = scene.fill()[-1]
        scene.size = 10
        *_, (_, _, last) = scene.fill()
        view = scene.machine.view()
        reads: dict[str, Callable[[], Any]] = {
            "queue": lambda: view.queue(QUEUE),
            "first page": lambda: view.peek(QUEUE, "ready", 5),
            "last page": lambda: view.peek(QUEUE, "ready", 5, f"{priority}-{last - 5}"),
            "last page in any state": lambda: view.peek(QUEUE, "any", 5, f"{queue}-{last - 5}"),
            "last message": lambda: view.message(QUEUE, priority, number),
        }
        return calls(reads[read])

    assert work(400) <= 1.5 * work(100)
