"""When the stacks of a hanging test are printed."""

from unittest.mock import Mock

import pytest

from tests.support import hang_report

pytestmark = pytest.mark.sweep


@pytest.mark.parametrize("timeout", [600, 1800])
def test_stacks_are_printed_only_shortly_before_the_own_timeout_of_a_test(timeout, request, monkeypatch):
    faulthandler = Mock()
    monkeypatch.setattr(hang_report, "faulthandler", faulthandler)

    hang_report.pytest_timeout_set_timer(request.node, Mock(timeout=timeout))

    [seconds] = faulthandler.dump_traceback_later.call_args.args
    assert 0.95 * timeout < seconds < timeout
    assert not float(request.config.getini("faulthandler_timeout"))
