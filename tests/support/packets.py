"""The mark of the tests that need a network of real packets."""

import pytest

from raftq.chaos.clusters.packets.network import why_unavailable
from tests.support.missing import is_all_required

_reason = None if is_all_required() else why_unavailable()
NEEDS_PACKETS = pytest.mark.skipif(bool(_reason), reason=_reason or "")
