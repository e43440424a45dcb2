"""Signals in the Python client, in workers and in the `Recorder`."""

from __future__ import annotations

import re
from pathlib import Path

from raftq.testing import Recorder

PAGE = Path(__file__).parents[2] / "docs/signals.md"


def test_the_webhook_of_the_manual_may_arrive_before_its_message(capsys) -> None:
    program = {"__name__": __name__}
    exec(  # noqa: S102 - the example of the manual
        compile(re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0], PAGE, "exec", dont_inherit=True),
        program,
    )
    with Recorder() as recorder:
        program["on_webhook"](1, "paid")
        for order in 1, 2, 3:
            program["on_checkout"](order)
        recorder.work(program["worker"], seconds=0)
        assert capsys.readouterr().out == "order 1: shipped\n"
        outcomes = [program["ship"].signal("payment-2", status) for status in ("paid", "failed")]
        recorder.work(program["worker"])
        assert [*outcomes, program["ship"].signal("payment-3")] == ["delivered", "duplicate", "stored"]
    assert capsys.readouterr().out == "order 2: shipped\norder 3: no payment within three days\n"
