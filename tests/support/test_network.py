import subprocess
from pathlib import Path

import pytest

from tests.support import network

pytestmark = [
    pytest.mark.sweep,
    pytest.mark.skipif(not network.is_isolated(), reason="a network namespace needs root on Linux"),
]


def namespace_of_a_program():
    return subprocess.check_output(["readlink", "/proc/self/ns/net"])


def test_a_test_has_no_route_to_another_host():
    _header, *routes = Path("/proc/thread-self/net/route").read_text().split("\n")
    assert not any(routes)


def test_programs_are_isolated_again_after_a_failed_download():
    isolated = namespace_of_a_program()

    def download():
        with network.host_network():
            assert namespace_of_a_program() != isolated
            raise ConnectionError

    with pytest.raises(ConnectionError):
        download()
    assert namespace_of_a_program() == isolated
