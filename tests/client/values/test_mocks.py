"""A mock has every method, and so looks like a model."""

from unittest.mock import MagicMock, Mock

import pytest

from raftq.client.values.hand_over import copy_of_body, hand_over


@pytest.mark.parametrize("kind", [Mock, MagicMock])
@pytest.mark.parametrize("write", [hand_over, copy_of_body])
def test_a_mock_is_refused_at_once(kind, write):
    mock = kind()
    mock.model_dump.return_value.model_dump.side_effect = AssertionError("dumped without end")

    with pytest.raises(ValueError, match=r"Mock cannot be converted: .*give the mock a `return_value`"):
        write({"reply": mock})


def test_a_mock_of_a_model_is_written_as_its_dump():
    mock = Mock()
    mock.model_dump.return_value = {"id": 7}

    assert hand_over(mock).text == b'{"id":7}'
    assert copy_of_body(mock) == {"id": 7}
