"""Marks for the tests that need a network of real packets. They skip without one, or fail if PACKET_TESTS=required."""

import os

import pytest

from raftq.chaos.clusters.packets.network import why_unavailable

_reason = None if os.environ.get("PACKET_TESTS") == "required" else why_unavailable()
PACKET_MARKS = [pytest.mark.extended, pytest.mark.cluster, pytest.mark.skipif(bool(_reason), reason=_reason or "")]
